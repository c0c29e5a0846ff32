"""Detects a user's module that has the name of one of our other top-level packages. Python can import only one."""

from __future__ import annotations

import os
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec

_A_FILE_OF = {"channels": "envelope.py", "consensus": "machines"}


def import_ours() -> None:
    """Import our packages before a project's folder can hide them. Raises ImportError if one is hidden."""
    for name in _A_FILE_OF:
        if (file := _foreign_file(find_spec(name))) is not None:
            raise ImportError(describe_clash(name, file), name=name, path=file)
        __import__(name)


def clashes_in(folder: str) -> dict[str, str]:
    """Return the files of a folder that cannot be imported beside meshnode, by module name."""
    return {name: file for name in _A_FILE_OF if (file := _foreign_file(PathFinder.find_spec(name, [folder])))}


def describe_clash(name: str, file: str) -> str:
    """Return the error message for such a file."""
    is_installed = f"-packages{os.sep}" in file  # such as Django Channels
    advice = "install meshnode in a virtual environment of its own" if is_installed else "rename it"
    return f"{file.removesuffix(f'{os.sep}__init__.py')} has the name of meshnode's package {name!r}; {advice}"


def _foreign_file(spec: ModuleSpec | None) -> str | None:
    if spec is None:
        return None
    folders = spec.submodule_search_locations or ()
    return None if any(os.path.exists(os.path.join(one, _A_FILE_OF[spec.name])) for one in folders) else spec.origin
