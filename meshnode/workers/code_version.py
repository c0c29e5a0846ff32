"""Computes the version of the loaded user code: a digest of its source files.

The digest includes the versions of imported packages, except the standard library and meshnode. Editable installs count
as user code. It does not depend on the host or on file locations.

If a file changed during loading, the loaded content is unknown, so the version is made unique to force a reload.
"""

from __future__ import annotations

import ast
import hashlib
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType

from meshnode.core.python_source import is_library
from meshnode.programs.app_import import MAIN_AGAIN

_OWN_PACKAGES = ("meshnode", "channels", "consensus", "__main__")  # the last is the worker's own module
_CHARACTERS = 12


def loaded_version(since: float, modules: Mapping[str, ModuleType] | None = None) -> str:
    """Return the version of `modules` (default: all imported), or "" if none is user code.

    since: the `time.time()` at which loading began.
    """
    now = time.time()
    digests, imported = [], set[str]()
    for name, module in sorted((sys.modules.copy() if modules is None else modules).items()):
        if is_user_code(name, module) and (path := source_of(module)) is not None:
            digests.append(f"{path.name if name == MAIN_AGAIN else name} {_digest(path, since, now)}")
            imported |= _imported_by(path)
    foreign = imported - sys.stdlib_module_names - set(_OWN_PACKAGES)
    digests += [f"{package} {release}" for package in sorted(foreign) if (release := _release_of(package))]
    return hashlib.sha256("\n".join(digests).encode()).hexdigest()[:_CHARACTERS] if digests else ""


def is_user_code(name: str, module: ModuleType | None) -> bool:
    """Whether a module is the user's code."""
    file = _source_file(module)
    return file is not None and name.partition(".")[0] not in _OWN_PACKAGES and not is_library(file)


def _imported_by(path: Path) -> set[str]:
    """Return the packages that a source file imports, including lazy imports."""
    try:
        tree = ast.parse(path.read_bytes())
    except OSError, SyntaxError, ValueError:  # it was changed since it was loaded
        return set()
    names = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            names.append(node.module)
    return {name.partition(".")[0] for name in names}


def _release_of(package: str) -> str:
    from importlib import metadata  # lazy import: saves 1.2 MB per worker

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:  # it is installed under another name, or a module of the user's
        return str(getattr(sys.modules.get(package), "__version__", ""))


def source_of(module: ModuleType | None) -> Path | None:
    """The file that a module was loaded from, if it is Python."""
    file = _source_file(module)
    return None if file is None else Path(file)


def _source_file(module: ModuleType | None) -> str | None:
    file = getattr(module, "__file__", None)
    return file if isinstance(file, str) and file.endswith(".py") else None


def _digest(path: Path, since: float, now: float) -> str:
    try:
        unsure = since <= path.stat().st_mtime <= now  # a future mtime is clock skew
        return hashlib.sha256(path.read_bytes()).hexdigest() + (f" {os.getpid()} {now}" if unsure else "")
    except OSError:  # it was moved or removed since
        return "gone"
