"""Applies an evaluation's options to DSPy's model requests, and records them.

A program can get its model from `@app.lm`, a predictor, `dspy.configure` or `dspy.context`, and callbacks cannot change
a request. So this wraps `dspy.BaseLM.__call__` and `acall`. Since those are public, their wrappers also check the other
hooks before anything is sent.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import dspy

from meshnode.integrations.dspy_patches import hooks, table
from meshnode.integrations.dspy_patches.evaluation_guard import failure_of, model_request, run_guarded
from meshnode.integrations.dspy_patches.metering import arefuse_unmetered, is_not_about_lowered_limit, refuse_unmetered
from meshnode.integrations.dspy_patches.upstream import is_mesh_model, is_request, readdressed
from meshnode.integrations.dspy_provider import PREFIX
from meshnode.programs.adapters import is_worker_process
from meshnode.programs.tasks.observation import SAMPLING, TaskObserver, current_observer

#: The DSPy setting that takes the observer to DSPy's threads. The "_" prefix keeps it local.
OBSERVER_SETTING = "_mesh_observer"

_was_truncated: ContextVar[bool] = ContextVar("DSPy warned of truncation", default=False)


def observer_here() -> TaskObserver | None:
    """Return the observer of the current evaluation task, if any."""
    found: TaskObserver | None = current_observer.get() or dspy.settings.get(OBSERVER_SETTING)
    return found


def _call(original: Callable[..., Any], lm: Any, /, *args: Any, **options: Any) -> Any:
    _check_hooks()
    if (observer := observer_here()) is not None:
        lm, args, options = _prepare(observer, lm, args, options)

    def send() -> Any:
        with _noting_failure(lm, observer):
            refuse_unmetered(lm)
            return original(lm, *args, **options)

    response = run_guarded(send)
    return response if observer is None else _record(observer, lm, response)


async def _acall(original: Callable[..., Any], lm: Any, /, *args: Any, **options: Any) -> Any:
    _check_hooks()
    if (observer := observer_here()) is not None:
        lm, args, options = _prepare(observer, lm, args, options)
    with _noting_failure(lm, observer):
        await arefuse_unmetered(lm)
        response = await original(lm, *args, **options)
    return response if observer is None else _record(observer, lm, response)


@contextmanager
def _noting_failure(lm: Any, observer: TaskObserver | None) -> Iterator[None]:
    try:
        with model_request():
            yield
    except Exception as error:
        if observer is not None and not (is_mesh_model(lm) and is_worker_process()):  # its node knows better
            observer.add_failure(failure_of(error))
        raise


def _check_hooks() -> None:
    """Report the installed features that are disabled. No import reveals a module that has been renamed."""
    for feature in hooks.installed:
        if feature is table.FILE_GUARD:
            hooks.require(feature)
        elif feature is not table.DOWNLOAD_GUARD:  # it checks itself, because LiteLLM takes seconds to import
            hooks.works(feature)


def _through_shared_cache(original: Callable[..., Any], lm: Any, call: Any, *args: Any) -> Any:
    """Join the shared cache at the first lookup, also in a program that is a plain function."""
    if call.cache:
        from meshnode.integrations.dspy.cache_setup import share_in_worker

        share_in_worker()
    return original(lm, call, *args)


def _note_cache_hit(original: Callable[..., Any], *args: Any) -> Any:
    if (result := original(*args)) is not None and (observer := observer_here()) is not None:
        observer.add_cache_hit()
    return result


def _prepare(
    observer: TaskObserver, lm: Any, args: tuple[Any, ...], options: dict[str, Any]
) -> tuple[Any, tuple[Any, ...], dict[str, Any]]:
    """Apply the evaluation's options, and return the model and arguments to use for the request."""
    _was_truncated.set(False)
    if observer.model and lm.model != PREFIX + observer.model:
        lm = redirected(lm, observer.model)
        args = tuple(readdressed(one, lm.model) for one in args)
        options = {name: readdressed(one, lm.model) for name, one in options.items()}
    if not observer.cache:
        options = {name: value for name, value in options.items() if name != "cache"}
        lm = lm.copy(cache=False) if lm.cache else lm
    config = next((one.config for one in (*args, *options.values()) if is_request(one)), None)
    requested = {name: value for name in SAMPLING if (value := getattr(config, name, None)) not in (None, ())}
    observer.add_request(_name_of(lm), {**lm.kwargs, **options, **requested})
    return lm, args, options


def redirected(lm: Any, model: str) -> Any:
    """Return a `dspy.LM` for a mesh model, with the cache and sampling settings of `lm`, which may be None."""
    if lm is None:
        return _mesh_model(model).copy()
    sampling = {name: value for name, value in lm.kwargs.items() if name in SAMPLING}
    return _mesh_model(model).copy(cache=lm.cache, **sampling)


def _record(observer: TaskObserver, lm: Any, response: Any) -> Any:
    finish_reason = getattr(response, "finish_reason", "length" if _was_truncated.get() else None)
    observer.add_response(_name_of(lm), getattr(response, "model", None), finish_reason)
    return response


def _note_truncation(record: logging.LogRecord) -> bool:
    """Detect a truncated response from DSPy's log warning.

    A call with a string, or any call in DSPy 3.4, returns only text, so the warning is the only sign.
    """
    if "truncated" in str(record.msg):
        _was_truncated.set(True)
    return True


logging.getLogger("dspy.clients.lm").addFilter(_note_truncation)
logging.getLogger("dspy.clients.lm").addFilter(is_not_about_lowered_limit)


@functools.lru_cache(maxsize=16)  # copies share its connection pool
def _mesh_model(name: str) -> Any:
    return dspy.LM(PREFIX + name, num_retries=0)


def _name_of(lm: Any) -> str:
    return str(lm.model).removeprefix(PREFIX)
