"""The command that runs a Jupyter notebook in a project's environment."""

from __future__ import annotations

from pathlib import Path, PurePosixPath

from meshnode.shipping.overlay import Environment

#: The `extra` requirements of a notebook's environment. pip is for `%pip install`.
NOTEBOOK_PACKAGES = ("nbclient>=0.10", "ipykernel", "pip")


def executed_path(notebook: str) -> str:
    """Return the path of a notebook's executed copy: tune.ipynb gives tune.executed.ipynb."""
    return str(PurePosixPath(notebook).with_suffix(".executed.ipynb"))


def notebook_command(environment: Environment, notebook: str) -> list[str]:
    """Return the command to run in the checkout. It streams the cells' output and exits with 1 if a cell fails."""
    # Through runpy, because a script's folder would go on sys.path, where these modules could shadow others.
    runner = f"import runpy; runpy.run_path({str(Path(__file__).with_name('run_notebook.py'))!r}, run_name='__main__')"
    return [environment.python, "-u", "-c", f"import sys; del sys.path[0]; {runner}", notebook, executed_path(notebook)]
