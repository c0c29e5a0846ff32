"""Imports the module that defines a user's app, and explains why that fails."""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import os
import re
import signal
import sys
import threading
from collections.abc import Iterable, Iterator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

from meshnode._package_names import clashes_in, describe_clash
from meshnode.core.python_source import is_library
from meshnode.core.tracebacks import error_location, one_line
from meshnode.errors import AppError
from meshnode.programs.import_guard import loading_files

#: The module name of `__main__` when a worker reimports it. As with multiprocessing, the block under `if __name__ ==
#: "__main__":` does not run again.
MAIN_AGAIN = "__meshnode_main__"
_write_bytecode = SourceFileLoader.set_data


@contextlib.contextmanager
def ignore_signal_handlers() -> Iterator[None]:
    """Ignore attempts to set signal handlers in this thread.

    Python forbids that outside the main thread, and the node installs its own.
    """
    thread, real = threading.get_ident(), signal.signal

    def set_handler(number: Any, handler: Any) -> Any:
        return signal.getsignal(number) if threading.get_ident() == thread else real(number, handler)

    module: Any = signal
    module.signal = set_handler
    try:
        yield
    finally:
        module.signal = real


def _write_if_library(loader: SourceFileLoader, path: str, data: bytes, **options: Any) -> None:
    if is_library(os.path.realpath(loader.path)):  # an editable install may be a link
        _write_bytecode(loader, path, data, **options)


@contextlib.contextmanager
def _bytecode_only_for_libraries() -> Iterator[None]:
    """Write no bytecode for the user's own code. Libraries need theirs, because uv installs none.

    Bytecode is validated by size and mtime in whole seconds, so a quick edit could load stale code.
    """
    loader_class: Any = SourceFileLoader
    previous = loader_class.set_data
    loader_class.set_data = _write_if_library
    try:
        yield
    finally:
        loader_class.set_data = previous


def load_module(location: str, name: str, folder: Path | None) -> ModuleType:
    """Import a module by name, or a file by path. `location` is for messages. Raises AppError."""
    directory = Path(folder or "", name).resolve().parent if name.endswith(".py") else Path(folder or "").resolve()
    clashes = clashes_in(str(directory))
    try:
        with _bytecode_only_for_libraries():
            module = _import(location, name, folder)
    except AppError:
        _require_unused(location, clashes, name, directory.glob("*.py"))
        raise
    if clashes:
        files = (Path(getattr(one, "__dict__", {}).get("__file__") or "/") for one in list(sys.modules.values()))
        own = (file for file in files if file.resolve().is_relative_to(directory) and "site-packages" not in file.parts)
        _require_unused(location, clashes, name, own)
    return module


def _require_unused(location: str, clashes: dict[str, str], module: str, sources: Iterable[Path]) -> None:
    """Raise AppError if the app imports a module of its own, and got our package of that name."""
    text = "\n".join(one.read_text(errors="replace") for one in sources if one.is_file()) if clashes else ""
    for name, file in clashes.items():
        is_app = module.partition(".")[0] == name and not module.endswith(".py")
        if is_app or re.search(rf"^\s*(from|import( [\w.]+,)*) {name}\b", text, re.MULTILINE):
            raise AppError(f"app {location!r}: {describe_clash(name, file)}") from None


def _import(location: str, name: str, folder: Path | None) -> ModuleType:
    try:
        if name.endswith(".py"):
            return _load_file(location, Path(folder or "", name))
        return importlib.import_module(name)
    except AppError as error:
        # Raised by a declaration in the user's own module.
        raise AppError(f"app {location!r}: {error}{_at(error)}") from None
    except BaseException as error:  # exit() as well, and whatever else a module may raise
        if isinstance(error, ModuleNotFoundError) and error.name and f"{name}.".startswith(f"{error.name}."):
            where = folder or os.getcwd()
            raise AppError(f"app {location!r}: there is no module {name!r} here ({where}) or installed") from None
        advice = ""
        if isinstance(error, ModuleNotFoundError):
            advice = "; install its package, or list it in a shipped folder's requirements.txt"
        raise AppError(f"app {location!r}: importing it raised {one_line(error)}{_at(error)}{advice}") from error


def _load_file(location: str, path: Path) -> ModuleType:
    if not path.is_file():
        raise AppError(f"app {location!r}: there is no file {path}")
    directory = str(path.resolve().parent)
    if directory not in sys.path:
        sys.path.insert(0, directory)
    spec = importlib.util.spec_from_file_location(MAIN_AGAIN, path)
    assert spec is not None and spec.loader is not None, "a .py file must have a loader"  # noqa: PT018 - for mypy
    module = importlib.util.module_from_spec(spec)
    sys.modules[MAIN_AGAIN] = module
    loading_files.append(str(path))
    try:
        spec.loader.exec_module(module)
    finally:
        loading_files.pop()
    return module


def _at(error: BaseException) -> str:
    place = error_location(error)
    return f" ({place})" if place else ""
