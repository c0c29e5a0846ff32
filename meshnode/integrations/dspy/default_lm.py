"""Makes `@app.lm` the default model for an app's metrics, as it is for programs called by name.

Warns a caller who has configured a different model in DSPy.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from contextvars import Context
from typing import Any
from weakref import WeakKeyDictionary

import dspy

from meshnode.errors import AppError
from meshnode.integrations.dspy.recording import MetricsUsageTracker
from meshnode.integrations.dspy.worker import models_of
from meshnode.programs.app import App
from meshnode.programs.referenced_globals import ReferencedGlobals
from meshnode.programs.script_state import LM, record_build

#: Per app: the builder, the globals it referenced, the result of `record_build`, and its model or exception.
_made: WeakKeyDictionary[App, tuple[Any, ReferencedGlobals, Callable[[], bool], Any]] = WeakKeyDictionary()
_making = threading.Lock()

#: Attributes ignored when comparing models.
_IGNORED = frozenset({"api_key", "cache", "callbacks", "history", "num_retries"})
_PLAIN = (str, int, float, dict, list, tuple)
_SCRIPT: type = type(iter([]))  # the answers of a `DummyLM`


def with_model(app: App, metric: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a metric to use the first `@app.lm` model when DSPy has none configured."""

    @functools.wraps(metric)
    def judged(*args: Any) -> Any:
        if dspy.settings.lm is not None:
            return metric(*args)
        lm = _model_of(app)
        if isinstance(lm, Exception):
            try:
                return metric(*args)  # the metric may not need a model
            except Exception as error:
                raise AppError(f"{error}; @app.lm raised {type(lm).__name__}: {lm}") from error
        with dspy.context(lm=lm, usage_tracker=MetricsUsageTracker(), disable_history=True):
            return metric(*args)

    return judged


def other_model_warning(app: App, program: str, instead: str) -> str:
    """Return a warning if the caller's DSPy model differs from the one that will be used.

    instead: the API to suggest, which does use the caller's model.
    """
    mine = dspy.settings.lm
    if mine is None:
        return ""
    effective = default_model(app)
    if effective is None or is_same_model(mine, effective):
        return ""
    origin = "dspy.configure" if app.lm_builder is None else "@app.lm"
    return (
        f"{program!r} uses {effective.model} from {origin}, not the model that you have set "
        f"in DSPy, {mine.model}{' with other settings' if mine.model == effective.model else ''}; for "
        f"your model, use {instead}"
    )


def default_model(app: App) -> Any:
    """Return the model of an app's programs when they are called by name; None if it is unknown."""
    # Without @app.lm the global setting applies, since `dspy.context` is per thread.
    lm = Context().run(lambda: dspy.settings.lm) if app.lm_builder is None else _model_of(app)
    return None if isinstance(lm, Exception) else lm


def is_same_model(lm: Any, other: Any) -> bool:
    """Return whether two models send the same requests. other: may be None."""
    return other is not None and _traits(lm) == _traits(other)


def _model_of(app: App) -> Any:
    builder = app.lm_builder
    with _making:
        known = _made.get(app)
        if known is None or known[0] is not builder or not known[1].is_current() or not known[2]():
            reached = ReferencedGlobals(builder)
            try:
                lm = models_of(app)[0]
            except Exception as error:
                lm = error
            known = _made[app] = builder, reached, record_build(app, LM), lm
        return known[3]


def _traits(lm: Any) -> Any:
    """Return a model's class, name and settings, for comparison."""
    plain = {**vars(lm), **getattr(lm, "kwargs", {}), "kwargs": None}
    settings = {name: value for name, value in plain.items() if name not in _IGNORED and not name.startswith("_")}
    scripts = {name: value.__reduce__()[1] for name, value in settings.items() if type(value) is _SCRIPT}
    return type(lm), {name: value for name, value in settings.items() if isinstance(value, _PLAIN)}, scripts


def mesh_lm(name: str, **options: Any) -> Any:
    """A `dspy.LM` for a model of the mesh. Its retries are off by default, because the mesh has its own."""
    return dspy.LM(f"mesh/{name}", **{"num_retries": 0, **options})
