"""Post-import hooks, so that an optional integration costs nothing until its package is imported.

A finder on `sys.meta_path` (docs.python.org/3/reference/import.html#the-meta-path) delegates to the other finders and
wraps the package's loader.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

# The packages for which a finder is delegating. It acts for all of their hooks: if each one delegated to the others,
# the search for a missing package would take factorial time.
_delegating: set[str] = set()


def when_imported(package: str, then: Callable[[], None]) -> Callable[[], None]:
    """Call `then` after the package's first import, or now if it is imported. Returns a function that cancels this."""
    if package in sys.modules:
        then()
        return lambda: None
    finder = _PostImportFinder(package, then)
    sys.meta_path.insert(0, finder)
    return finder.stop


class _PostImportFinder:
    def __init__(self, package: str, then: Callable[[], None]) -> None:
        self._package = package
        self._then = then

    def stop(self) -> None:
        """Remove the hook."""
        if self in sys.meta_path:
            sys.meta_path.remove(self)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the package's spec with a wrapped loader, or None for other modules.

        The hook stays until the package loads, because the caller may only be checking that it is installed.
        """
        del path, target
        if fullname != self._package or fullname in _delegating:
            return None
        _delegating.add(fullname)
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            _delegating.discard(fullname)
        if spec is None or spec.loader is None:
            return spec
        load = spec.loader.exec_module

        def load_and_notify(module: ModuleType) -> None:
            finders = [one for one in sys.meta_path[::-1] if isinstance(one, _PostImportFinder)]  # the oldest first
            waiting = [one for one in finders if one._package == fullname]
            for finder in waiting:
                finder.stop()
            load(module)
            for finder in waiting:
                finder._then()

        spec.loader.exec_module = load_and_notify  # type: ignore[method-assign] # the loader is not shared
        return spec
