"""Which version of the user's code a process has loaded: a digest over the sources of all that it imported.

Of installed packages that these import, the release counts; the standard library and we ourselves do not. An editable
install is the user's code. The same files and releases give the same version on every host, wherever they lie there.

A file that was written while we loaded may have been read before or after: then the version is one that no other
process has, so that whoever compares loads anew.
"""

from __future__ import annotations

import ast
import hashlib
import os
import sys
import sysconfig
import time
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from types import ModuleType

from meshnode.programs.app import MAIN_AGAIN

_NOT_THEIRS = ("meshnode", "channels", "consensus", "__main__")  # the last is the worker's own module
_INSTALLED = {"site-packages", "dist-packages"}
_CHARACTERS = 12


def loaded_version(since: float, modules: Mapping[str, ModuleType] | None = None) -> str:
    """Of these modules, by default of all that are imported now; empty if nothing of it is the user's.

    since: when loading began, as `time.time()`.
    """
    now = time.time()
    digests, imported = [], set[str]()
    for name, module in sorted((sys.modules if modules is None else modules).items()):
        path = source_of(module)
        if path is not None and is_theirs(name, module):
            digests.append(f"{path.name if name == MAIN_AGAIN else name} {_digest(path, since, now)}")
            imported |= _imported_by(path)
    foreign = imported - sys.stdlib_module_names - set(_NOT_THEIRS)
    digests += [f"{package} {release}" for package in sorted(foreign) if (release := _release_of(package))]
    return hashlib.sha256("\n".join(digests).encode()).hexdigest()[:_CHARACTERS] if digests else ""


def is_theirs(name: str, module: ModuleType | None) -> bool:
    """Whether a module is the user's code."""
    path = source_of(module)
    if path is None or name.partition(".")[0] in _NOT_THEIRS or _INSTALLED.intersection(path.parts):
        return False
    return not _library().intersection(path.parents)


@cache
def _library() -> frozenset[Path]:
    return frozenset(Path(sysconfig.get_path(name)) for name in ("stdlib", "platstdlib"))


def _imported_by(path: Path) -> set[str]:
    """The packages that a module names in its imports, wherever they stand: it may carry them out later."""
    try:
        tree = ast.parse(path.read_bytes())
    except (OSError, SyntaxError, ValueError):  # it was changed since it was loaded
        return set()
    names = [alias.name for node in ast.walk(tree) if isinstance(node, ast.Import) for alias in node.names]
    names += [
        node.module for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) and node.module and not node.level
    ]
    return {name.partition(".")[0] for name in names}


def _release_of(package: str) -> str:
    from importlib import metadata  # 1.2 MB of each worker, which does without where an app imports nothing installed

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:  # it is installed under another name, or a module of the user's
        return str(getattr(sys.modules.get(package), "__version__", ""))


def source_of(module: ModuleType | None) -> Path | None:
    """The file that a module was loaded from, if it is Python."""
    file = getattr(module, "__file__", None)
    return Path(file) if isinstance(file, str) and file.endswith(".py") else None


def _digest(path: Path, since: float, now: float) -> str:
    try:
        unsure = since <= path.stat().st_mtime <= now  # a later time is a clock's error
        return hashlib.sha256(path.read_bytes()).hexdigest() + (f" {os.getpid()} {now}" if unsure else "")
    except OSError:  # it was moved or removed since
        return "gone"
