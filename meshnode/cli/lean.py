"""Loads libraries without what they load beside themselves and we never use: 6 MB of every idle node."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import LazyLoader
from types import ModuleType

#: What msgspec, structlog and Python's own modules import, and a node hardly ever uses.
SELDOM = {"locale", "ntpath", "msgspec.inspect", "msgspec.toml", "msgspec.yaml"}
SELDOM |= {"structlog.stdlib", "structlog.threadlocal", "structlog.twisted"}


def load_codec() -> None:
    """Import msgspec, which looks for typing_extensions though `typing` has all that it needs of it."""
    with _instead({"typing_extensions": None}):
        import msgspec  # noqa: F401 - for what it leaves out


def load_log() -> None:
    """Import structlog.

    It takes rich and pygments for tracebacks that we print plainly, and greenlet for what it calls deprecated.
    """
    with _instead({"rich": None, "greenlet": None}):
        import structlog  # noqa: F401 - for what it leaves out


def load_settings() -> None:
    """Import what reads settings.

    Meanwhile pydantic looks for no plug-ins: it would load email and zipfile, and read what each installed package says
    of itself, a fifth of the work.
    """
    plugins = ModuleType("pydantic.plugin._loader")
    plugins.get_plugins = tuple  # type: ignore[attr-defined] # there are none
    with _instead({plugins.__name__: plugins}):
        import meshnode.core.config.node  # noqa: F401 - for what it leaves out


class _WhenUsed:
    """Finds modules that `SELDOM` names, and has them loaded when something in them is first asked for."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """As Python's own finder has it."""
        spec = PathFinder.find_spec(name, path, target) if name in SELDOM else None
        if spec is not None and spec.loader is not None:
            spec.loader = LazyLoader(spec.loader)
        return spec


@contextmanager
def seldom_used() -> Iterator[None]:
    """What is imported in the block and seldom used is loaded when it is: half a megabyte of every idle node."""
    sys.meta_path.insert(0, _WhenUsed)
    try:
        yield
    finally:
        sys.meta_path.remove(_WhenUsed)


@contextmanager
def _instead(given: Mapping[str, ModuleType | None]) -> Iterator[None]:
    """What is imported in the block finds these modules, unless they are loaded already. None: it is not installed.

    What an app imports later gets the true ones.
    """
    absent = {name: module for name, module in given.items() if name not in sys.modules}
    sys.modules.update(absent)  # type: ignore[arg-type] # None is Python's way to say that it can't be imported
    try:
        yield
    finally:
        for name in absent:
            del sys.modules[name]
