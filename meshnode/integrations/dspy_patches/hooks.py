"""Installs and checks the features of `table`. One that lacks a hook is disabled as a whole, with a warning."""

from __future__ import annotations

import functools
import inspect
import pkgutil
import sys
import threading
from collections.abc import Callable
from typing import Any

from meshnode.core.import_hooks import when_imported
from meshnode.core.run_warnings import warn
from meshnode.errors import Missing
from meshnode.integrations.dspy_patches.table import Feature, Hook

installed: list[Feature] = []
_problems: dict[Feature, str] = {}
_lock = threading.RLock()
_resolve = functools.cache(pkgutil.resolve_name)


def install(feature: Feature) -> None:
    """Apply each of a feature's patches when its module is imported. Idempotent."""
    with _lock:
        if feature in installed:
            return
        installed.append(feature)
        for hook in feature.hooks:
            if hook.patch:
                when_imported(hook.module, functools.partial(_apply, feature, hook))


def problem_of(feature: Feature) -> str:
    """Return why a feature is disabled, with DSPy's version and the remedy, or "" if it works."""
    if feature not in _problems and (problem := feature.find_problem()):
        return problem  # not remembered, because an import can also fail temporarily
    return _problems.setdefault(feature, "")


def require(feature: Feature) -> None:
    """Raise Missing if a feature is disabled."""
    if problem := problem_of(feature):
        raise Missing(problem)


def works(feature: Feature) -> bool:
    """Return whether a feature is available. If not, warn once in each run, or else once in this process."""
    if problem := problem_of(feature):
        warn(problem)
    return not problem


def use(feature: Feature) -> list[Any]:
    """Return the values of a feature's names, without those that this DSPy does not need. Raises Missing."""
    require(feature)
    return [getattr(*location) for hook in feature.hooks if (location := hook.locate())]


def value_or(feature: Feature, fallback: Any) -> Any:
    """Return the value of a feature's only name, or the fallback if this DSPy lacks it. Warns like `works`."""
    return next(iter(use(feature)), fallback) if works(feature) else fallback


def _apply(feature: Feature, hook: Hook) -> None:
    if (location := hook.locate()) is None:
        if hook.is_needed():
            _problems[feature] = feature.message(hook)
            warn(_problems[feature])
        return
    owner, name = location
    original = getattr(owner, name)
    if not callable(original):
        patch = _resolve(hook.patch)
    elif inspect.ismethod(original):
        patch = classmethod(_wrapped(feature, hook, original.__func__))
    else:
        patch = _wrapped(feature, hook, original)
    setattr(owner, name, patch)
    if inspect.ismodule(owner) and not hook.is_local:
        package = hook.module.partition(".")[0]
        for module_name, module in sys.modules.copy().items():  # other threads may be importing
            if module_name.startswith(f"{package}.") and vars(module).get(name) is original:
                setattr(module, name, patch)


def _wrapped(feature: Feature, hook: Hook, original: Any) -> Callable[..., Any]:
    def current() -> Any:
        if not (hook.is_check or works(feature)):
            return original
        return functools.partial(_resolve(hook.patch), original)  # only now, because its module imports DSPy

    def call(*args: Any, **options: Any) -> Any:
        return current()(*args, **options)

    async def acall(*args: Any, **options: Any) -> Any:
        return await current()(*args, **options)

    return functools.wraps(original)(acall if inspect.iscoroutinefunction(original) else call)
