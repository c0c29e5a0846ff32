"""Patches modules when they are imported, so that a job loads nothing that it does not use."""

from __future__ import annotations

import functools
import importlib.util
import os
import sys
from collections.abc import Callable
from typing import Any

_DSPY_TABLE = os.path.join(os.path.dirname(__file__), "..", "..", "integrations", "dspy_patches", "table.py")


class _Finder:
    def __init__(self) -> None:
        self.patches: dict[str, list[Callable[[Any], None]]] = {}
        self._finding: set[str] = set()

    def find_spec(self, name: str, *_: Any) -> Any:
        """Return the spec that the other finders give, with a loader that applies the patches."""
        if name not in self.patches or name in self._finding:
            return None
        self._finding.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._finding.discard(name)
        if spec is not None and spec.loader is not None:
            spec.loader = _Loader(spec.loader, self.patches[name])  # type: ignore[assignment] # delegates the rest
        return spec


class _Loader:
    def __init__(self, loader: Any, patches: list[Callable[[Any], None]]) -> None:
        self._loader = loader
        self._patches = patches

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        """Run the module, then patch it."""
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        for patch in self._patches:
            patch(module)


_finder = _Finder()
_warned: set[str] = set()


def when_imported(name: str, patch: Callable[[Any], None]) -> None:
    """Call `patch` with a module after its import, or now if it is imported."""
    if name in sys.modules:
        patch(sys.modules[name])
        return
    _finder.patches.setdefault(name, []).append(patch)
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


def warn(message: str) -> None:
    """Write a warning to the job's log and report it to the gateway, once for each process."""
    if message not in _warned and sys.__stderr__ is not None:
        _warned.add(message)
        print(f"[meshnode: warning: {message}]", file=sys.__stderr__, flush=True)
        if (note := getattr(sys.modules.get("_meshnode_notes"), "note", None)) is not None:  # it imports this module
            note("warning", message)


def wrap(module_name: str, path: str, wrapper: Callable[..., Any]) -> None:
    """Make a function or method call `wrapper(original, *args, **kwargs)`. Warns if this version lacks it."""

    def patch(owner: Any) -> None:
        *classes, name = path.split(".")
        for part in classes:
            owner = getattr(owner, part, None)
        original = getattr(owner, name, None)
        if original is None:
            warn(f"this version of {module_name} has no {path}, so model requests may escape the budget or replay")
            return

        @functools.wraps(original)
        def wrapped(*args: Any, **kwargs: Any) -> Any:
            return wrapper(original, *args, **kwargs)

        setattr(owner, name, wrapped)

    when_imported(module_name, patch)


def patch_dspy(feature_name: str, report: Callable[[str], None] = warn) -> None:
    """Install a feature of `dspy_patches.table` when DSPy is imported. report: gets the message of a missing hook."""

    def patch(dspy: Any) -> None:
        if not hasattr(dspy, "LM"):  # an unrelated module of the same name
            return
        feature = getattr(_dspy_table(), feature_name)
        for hook in feature.hooks:
            if hook.patch and hook.locate() is not None:
                module_name, wrapper_name = hook.patch.split(":")
                wrapper = getattr(importlib.import_module(module_name), wrapper_name)
                wrap(hook.module, hook.target.partition(":")[2], wrapper)
        if problem := feature.find_problem():
            report(problem)

    when_imported("dspy", patch)


@functools.lru_cache(None)
def _dspy_table() -> Any:
    spec: Any = importlib.util.spec_from_file_location("_meshnode_dspy_table", _DSPY_TABLE)
    table = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(table)
    return table
