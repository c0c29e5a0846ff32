"""The docstring task as a DSPy program, added to the example app if DSPy is installed.

    from examples.app import app                # meshnode start --app examples.app:app, on every node

    with meshnode.connect("host-a:7700", app=app) as mesh:
        program = mesh.remote("dspy_module_of")

DSPy is imported only when the program is built, so it does not slow down node startup.
"""

from __future__ import annotations

import importlib.util
import os
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import meshnode

PROGRAM = "dspy_module_of"
INSTRUCTION = "Name the module of Python's standard library that the docstring comes from. Answer with its name alone."


def is_installed() -> bool:
    """Whether DSPy is installed (`pip install meshnode[dspy]`)."""
    return importlib.util.find_spec("dspy") is not None


def declare(app: meshnode.App) -> None:
    """Declare the program and its model."""

    @app.program(PROGRAM)
    def module_of() -> Any:
        import dspy

        return dspy.Predict(dspy.Signature("docstring -> answer", INSTRUCTION))

    app.lm(lm)


def lm() -> Any:
    """Return the mesh model named by LM_MODEL, or a direct client if LM_BASE is set."""
    import dspy

    name, key = os.environ.get("LM_MODEL", "tiny"), os.environ.get("LM_KEY", "none")
    # The demo compares runs, so it disables DSPy's cache. Leave it on in your own programs.
    if "LM_BASE" not in os.environ:
        return dspy.LM(f"mesh/{name}", cache=False)
    return dspy.LM(f"openai/{name}", api_base=os.environ["LM_BASE"], api_key=key, cache=False)
