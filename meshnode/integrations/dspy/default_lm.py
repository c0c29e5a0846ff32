"""Which language model answers where programs and metrics are told by name: that of `@app.lm`.

An app's own metrics have it as its programs do. A caller who has set another one in DSPy is told.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from contextvars import Context
from typing import Any
from weakref import WeakKeyDictionary

import dspy
import structlog

from meshnode.errors import AppError
from meshnode.integrations.dspy.worker import Counting, models_of
from meshnode.programs.app import App
from meshnode.programs.referenced_globals import Reached

log = structlog.get_logger("meshnode.dspy")

#: By app: the builder, what it reached then, and the model that it has made, or what it has raised.
_made: WeakKeyDictionary[App, tuple[Any, Reached, Any]] = WeakKeyDictionary()
_making = threading.Lock()

#: Of a model, what makes no other one of it.
_BESIDE = frozenset({"api_key", "cache", "callbacks", "history", "num_retries"})
_PLAIN = (str, int, float, dict, list, tuple)
_SCRIPT: type = type(iter([]))  # the answers of a `DummyLM`


def with_model(app: App, metric: Callable[..., Any]) -> Callable[..., Any]:
    """The metric with the first model of `@app.lm`, where DSPy has none configured."""

    @functools.wraps(metric)
    def judged(*args: Any) -> Any:
        if dspy.settings.lm is not None:
            return metric(*args)
        lm = _model_of(app)
        if isinstance(lm, Exception):
            try:
                return metric(*args)  # it may ask no model
            except Exception as error:
                raise AppError(f"{error}; @app.lm raised {type(lm).__name__}: {lm}") from error
        with dspy.context(lm=lm, usage_tracker=Counting(), disable_history=True):
            return metric(*args)

    return judged


def warn_of_another(app: App, program: str, instead: str) -> bool:
    """Whether the caller has set another model in DSPy than the one that will answer; if so, it is told.

    instead: what heeds the caller's.
    """
    mine = dspy.settings.lm
    if mine is None:
        return False
    # Without @app.lm it is what is configured for all: `dspy.context` holds for its own thread.
    answers = Context().run(lambda: dspy.settings.lm) if app.lm_builder is None else _model_of(app)
    if answers is None or isinstance(answers, Exception) or _traits(mine) == _traits(answers):
        return False
    whose = "dspy.configure has set" if app.lm_builder is None else "@app.lm makes"
    log.warning(
        f"{program!r} asks the model that {whose}, {answers.model}, and not the one that you have set in DSPy, "
        f"{mine.model}{' with other settings' if mine.model == answers.model else ''}; for yours use {instead}"
    )
    return True


def _model_of(app: App) -> Any:
    builder = app.lm_builder
    with _making:
        known = _made.get(app)
        if known is None or known[0] is not builder or not known[1].is_current():
            reached = Reached(builder)
            try:
                lm = models_of(app)[0]
            except Exception as error:
                lm = error
            known = _made[app] = builder, reached, lm
        return known[2]


def _traits(lm: Any) -> Any:
    """What tells a model from another: its class, its name, its settings."""
    plain = {**vars(lm), **getattr(lm, "kwargs", {}), "kwargs": None}
    told = {name: value for name, value in plain.items() if name not in _BESIDE and not name.startswith("_")}
    scripts = {name: value.__reduce__()[1] for name, value in told.items() if type(value) is _SCRIPT}
    return type(lm), {name: value for name, value in told.items() if isinstance(value, _PLAIN)}, scripts


def mesh_lm(name: str, **options: Any) -> Any:
    """A `dspy.LM` for a model of the mesh. Its retries are off by default, because the mesh has its own."""
    return dspy.LM(f"mesh/{name}", **{"num_retries": 0, **options})
