"""Do something once a package is imported, whenever that is: nobody who doesn't use it pays for it.

The import system asks the finders on `sys.meta_path` in turn (docs.python.org/3/reference/import.html#the-meta-path).
Ours finds nothing itself: it has the others find the package, and adds a step to its loading.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType


def when_imported(package: str, then: Callable[[], None]) -> Callable[[], None]:
    """Call `then` now if the package is there already, else right after its first import. Returns the way to stop."""
    if package in sys.modules:
        then()
        return lambda: None
    finder = _Finder(package, then)
    sys.meta_path.insert(0, finder)
    return finder.stop


class _Finder:
    def __init__(self, package: str, then: Callable[[], None]) -> None:
        self._package = package
        self._then = then
        self._is_asking = False  # the others, who ask all finders again

    def stop(self) -> None:
        """Wait no longer."""
        if self in sys.meta_path:
            sys.meta_path.remove(self)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """The package as the others find it; None for anything else.

        Whoever asks may only want to know whether it is installed: it is waited for until it is loaded.
        """
        del path, target
        if fullname != self._package or self._is_asking:
            return None
        self._is_asking = True
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            self._is_asking = False
        if spec is None or spec.loader is None:
            return spec
        load = spec.loader.exec_module

        def load_and_tell(module: ModuleType) -> None:
            is_awaited = self in sys.meta_path
            self.stop()
            load(module)
            if is_awaited:
                self._then()

        spec.loader.exec_module = load_and_tell  # type: ignore[method-assign] # the loader is this package's alone
        return spec
