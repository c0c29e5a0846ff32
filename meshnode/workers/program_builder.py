"""Builds an app's programs, applies their states, and adapts their call signatures.

Each call gets a fresh copy, so no data leaks between callers. See `meshnode.programs.app` for how programs take a
state.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import json
import threading
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

import msgspec

from meshnode.core.text.redaction import redacted_message
from meshnode.core.text.suggestions import did_you_mean
from meshnode.core.tracebacks import error_location, one_line
from meshnode.errors import AppError, InvalidInput, UnknownMethod, error_of
from meshnode.models.gateway_address import job_hook
from meshnode.programs.adapters import adapter_for, default_adapter, is_worker_process
from meshnode.programs.app import App, Keeps
from meshnode.programs.client_libraries import uncovered_clients
from meshnode.programs.isolation.module_state import ModuleState
from meshnode.programs.isolation.program_copies import Built
from meshnode.programs.nearest_demos import NearestIndex, retrieval_in
from meshnode.programs.referenced_globals import ReferencedGlobals
from meshnode.programs.script_state import record_build
from meshnode.programs.state_validation import check_keys, split_model, variables_of
from meshnode.programs.tasks.inputs import case_tolerant
from meshnode.recovery import Reason
from meshnode.workers.private_cache import protect_response_cache
from meshnode.workers.program_lifecycle import ProgramLifecycle, has_life_cycle
from meshnode.workers.threads import Interrupted

#: The builders of a program and of its app's language model.
_Declared: TypeAlias = tuple[Callable[[], Any] | None, Callable[[], Any] | None]

MAX_STATES = 64  # size of the LRU cache of built programs


class Program:
    """A built, thread-safe program. `call(inputs, session)` returns the prediction, or an awaitable if `is_async`.

    variables: overrides from its state. own_call: adapts the function to `(inputs, session)`.
    """

    __slots__ = ("call", "function", "is_async", "keeps", "module_state", "name", "variables")

    def __init__(
        self,
        name: str,
        function: Callable[..., Any],
        *,
        variables: Mapping[str, Any] | None = None,
        own_call: Callable[[Callable[..., Any]], Callable[[Any, Any], Any]] | None = None,
    ) -> None:
        self.name = name
        self.function = function
        self.keeps: Keeps = "nothing"
        self.module_state: ModuleState | None = None  # only in a worker process, which has globals of its own
        self.variables = variables or {}
        self.is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
            getattr(function, "__call__", None)  # noqa: B004 - an object with an async __call__
        )
        self.call = (own_call or _adapt_call)(function)


class Programs:
    """A worker's program cache: builds on first use and rebuilds after a redeclaration or a script's change."""

    def __init__(self, app: App) -> None:
        protect_response_cache()
        self._app = app
        self._built: OrderedDict[tuple[str, bytes | None], Program] = OrderedDict()
        self._declared: dict[str, _Declared] = {}  # the builders of the cached programs
        self._reached: dict[str, ReferencedGlobals] = {}  # notebooks only: the globals used at build time
        self._is_current: dict[str, Callable[[], bool]] = {}
        self._building: dict[tuple[str, bytes | None], threading.Lock] = {}
        self._modules: dict[str, Any] = {}  # instances that serve every state
        self._lock = threading.Lock()

    def built(self, name: str, state: bytes | None) -> Program | None:
        """Return the cached program, or None."""
        with self._lock:
            if name in self._declared and not self._is_as_declared(name):
                self._forget(name)
            program = self._built.get((name, state))
            if program is not None:
                self._built.move_to_end((name, state))
            return program

    def build(self, name: str, state: bytes | None) -> Program:
        """Return the program, building it once even under concurrent calls.

        Raises UnknownMethod, AppError if the builder fails, or InvalidInput for a bad state.
        """
        key = name, state
        with self._lock:
            # Until the builder has run once, it is unknown whether other states can share its result.
            lock_key = key if name in self._declared else (name, None)
            build_lock = self._building.setdefault(lock_key, threading.Lock())
        with build_lock:
            program = self.built(name, state)
            if program is not None:
                return program
            if name not in self._declared and not is_worker_process():
                self._modules.pop(name, None)  # left by a rejected state, and built from earlier globals
            try:
                declared = self._now(name)
                reached = _reached_by(declared) if self._app.is_interactive else None
                program = build(self._app, name, state, self._modules)
                program.keeps = self._app.keeps.get(name, "nothing")
                if is_worker_process() and program.keeps != "worker":
                    program.module_state = ModuleState(declared[0])
                is_current = record_build(self._app, f"program {name}")
                with self._lock:
                    self._is_current.setdefault(name, is_current)
                    self._built[key] = program
                    self._declared[name] = declared
                    if reached is not None:
                        self._reached[name] = reached
                    while len(self._built) > MAX_STATES:
                        self._built.popitem(last=False)
            finally:
                with self._lock:
                    self._building.pop(lock_key, None)
            return program

    def describe(
        self, name: str, state: bytes | None, with_prompt: bool = False, metrics: Sequence[str] = ()
    ) -> dict[str, Any]:
        """Build a program and describe it. Raises as `build` does.

        gaps: its requests that no budget can limit, and those of these metrics.
        The others are None unless its adapter knows them.
        """
        own, model = split_model(state)
        function = self.build(name, own).function
        model_gaps = list if model else getattr(function, "budget_gaps", list)
        code = [self._app.programs[name], *(self._app.metrics[one] for one in metrics if one in self._app.metrics)]
        return {
            "gaps": [] if job_hook() else [*model_gaps(), *uncovered_clients(*code)],  # a job's gateway sees all
            "instructions": getattr(function, "find_instructions", lambda: None)(),
            "predictors": msgspec.to_builtins(getattr(function, "find_predictors", lambda: None)()),
            "inputs": getattr(function, "find_inputs", lambda: None)(),
            "demos": getattr(function, "find_demos", lambda: None)(),
            "saved_state": getattr(function, "find_saved_state", lambda: None)(),
            "saved_models": getattr(function, "find_saved_models", lambda _: None)(model),
            "reflection_prompt": getattr(function, "find_reflection_prompt", lambda: None)() if with_prompt else None,
        }

    def typing_of(self, name: str) -> Callable[[Any], Any]:
        """Return the function that gives a program's stored predictions their types, if it can still be built."""
        with contextlib.suppress(AppError, UnknownMethod):
            if default_adapter() is not None:
                return getattr(self.build(name, None).function, "with_types", dict)
        return dict

    def _now(self, name: str) -> _Declared:
        return self._app.programs.get(name), self._app.lm_builder

    def _is_as_declared(self, name: str) -> bool:
        reached = self._reached.get(name)
        is_current = self._is_current[name]() and (reached is None or reached.is_current())
        return is_current and self._declared[name] == self._now(name)

    def _forget(self, name: str) -> None:
        del self._declared[name], self._is_current[name]
        self._modules.pop(name, None)
        for key in [key for key in self._built if key[0] == name]:
            del self._built[key]


def _reached_by(declared: _Declared) -> ReferencedGlobals:
    return ReferencedGlobals(*filter(None, declared))


def build(app: App, name: str, state: bytes | None, modules: dict[str, Any] | None = None) -> Program:
    """Call a program's builder and load its state.

    `modules` caches the builders' results by name, if they can serve another state too.
    """
    builder = app.programs.get(name)
    if builder is None:
        known = ", ".join(sorted(app.programs)) or "none"
        hint = did_you_mean(name, app.programs, end=" ")
        raise UnknownMethod(f"no program {name!r}; {hint}available: {known}")
    keeps = app.keeps.get(name, "nothing")
    try:
        instance = modules.get(name) if modules is not None else None
        if state is None and hasattr(instance, "with_state"):
            instance = None  # it would be called itself, instead of a copy
        if isinstance(instance, Built):
            instance = instance.fresh()
        if instance is None:
            instance = builder()
            if inspect.isawaitable(instance):
                if inspect.iscoroutine(instance):
                    instance.close()
                raise AppError("its builder is async; use a regular function (the program it returns may be async)")
            instance = _adapt_module(instance, app, name)
            if modules is not None and _serves_every_state(instance, keeps):
                modules[name] = instance
            elif modules is not None and name not in modules:
                modules[name] = _original(instance, builder.__module__)
        copies = hasattr(instance, "with_state")
        if copies and state is not None:
            instance = instance.with_state(state)  # the program parses and validates the bytes itself
        values = None if state is None else _read_state(state)
        if values is not None and not copies:
            check_keys(values, app.variables)
        variables = {} if values is None else variables_of(values, app.variables)
        retrieval = None if values is None or copies else retrieval_in(values)
        state_for = None
        if values is not None and retrieval is not None:
            values = {**values, "demos": retrieval.examples[: retrieval.count]}
            state_for = partial(_with_nearest, values, NearestIndex(retrieval))
        given = None if values is None or copies else _apply_state(instance, values)
    except (AppError, InvalidInput) as error:
        reason = error.reason or (Reason.BUILD_FAILED if isinstance(error, AppError) else Reason.BAD_STATE)
        raise error_of(error.code, f"program {name!r}: {redacted_message(error)}", reason=reason) from None
    except Interrupted:
        raise
    except BaseException as error:
        place = error_location(error)
        at = f" ({place})" if place else ""
        raise AppError(
            f"program {name!r}: its builder raised {one_line(error)}{at}", reason=Reason.BUILD_FAILED
        ) from error
    if state_for is not None and given is None:  # `load_state` takes effect when the program is built

        def built_for(inputs: Any) -> Program:
            return build(app, name, json.dumps(state_for(inputs)).encode(), modules)

        program = built_for({})
        program.call = lambda inputs, session: built_for(inputs).call(inputs, session)
        return program
    own_call = partial(_isolate_calls, state=given, state_for=state_for, package=builder.__module__, keeps=keeps)
    if has_life_cycle(instance):
        try:
            lifecycle = ProgramLifecycle(instance, own_call, package=builder.__module__)
        except AppError as error:
            raise AppError(f"program {name!r}: {redacted_message(error)}") from None
        return Program(
            name,
            lifecycle.acall if inspect.iscoroutinefunction(instance.forward) else lifecycle.call,
            variables=variables,
        )
    function = instance if callable(instance) else getattr(instance, "forward", None)
    if not callable(function):
        raise AppError(f"program {name!r}: its builder returned a {type(instance).__name__}; return a callable")
    return Program(name, function, variables=variables, own_call=own_call)


def _adapt_module(instance: Any, app: App, name: str) -> Any:
    if (adapter := adapter_for(instance)) is not None:
        return adapter.adapt(instance, app, name)
    if app.keeps.get(name) == "caller":
        raise AppError('keeps="caller" is for a dspy.Module only; use "nothing" or "worker"')
    return instance


def _with_nearest(state: Mapping[str, Any], index: NearestIndex, inputs: Any) -> dict[str, Any]:
    return copy.deepcopy({**state, "demos": index.nearest(inputs)})


def _read_state(state: bytes) -> Mapping[str, Any]:
    try:
        values = json.loads(state)
    except ValueError as error:
        raise InvalidInput(f"its state is not JSON ({error})") from None
    if not isinstance(values, Mapping):
        raise InvalidInput(f"its state is a {type(values).__name__}, not an object")
    if isinstance(demos := values.get("demos"), list):  # a program reads their fields as it reads its inputs
        return {**values, "demos": [case_tolerant(one) if isinstance(one, dict) else one for one in demos]}
    return values


def _apply_state(instance: Any, values: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Load the state into the program, or return the state to pass to each call."""
    load = getattr(instance, "load_state", None)
    if callable(load):
        load(values)
        return None
    if _takes_state(instance):
        return values
    if set(values) <= {"variables"}:
        return None  # variables are passed through the session
    raise AppError(
        "it was sent a state but takes none: give it load_state(state: dict), or an argument `state`",
        reason=Reason.TAKES_NO_STATE,
    )


def _serves_every_state(instance: Any, keeps: Keeps) -> bool:
    if hasattr(instance, "with_state"):
        return True
    # An instance that calls mutate, for example by caching responses, cannot be shared between states.
    return keeps != "worker" and _takes_state(instance) and not hasattr(instance, "load_state")


def _original(instance: Any, package: str) -> Built | None:
    """Return the source of independent copies of a program that takes a state, or None if one could change another."""
    if not hasattr(type(instance), "load_state") and (hasattr(instance, "load_state") or not _takes_state(instance)):
        return None
    methods = (one for kind in type(instance).__mro__ for one in vars(kind).values() if inspect.isfunction(one))
    if any(name != "__class__" for one in methods for name in one.__code__.co_freevars):
        return None  # its class reads the builder's variables, which are not copied
    built = Built(instance, package=package)
    return None if built.shares_objects else built


def _takes_state(instance: Any) -> bool:
    try:
        parameters = inspect.signature(
            instance.forward if has_life_cycle(instance) or not callable(instance) else instance
        ).parameters
    except TypeError, ValueError, AttributeError:  # a builtin without a signature, or not callable
        return False
    state = parameters.get("state")
    return state is not None and state.kind is not inspect.Parameter.POSITIONAL_ONLY


def _isolate_calls(
    function: Callable[..., Any],
    *,
    state: Mapping[str, Any] | None,
    state_for: Callable[[Any], Any] | None,
    package: str,
    keeps: Keeps,
) -> Callable[[Any, Any], Any]:
    """Wrap a function so that each call gets its own copy, unless `keeps` is "worker". state_for: by inputs."""
    function = function if state is None else partial(function, state=state)
    call = _invoker(function)
    if state_for is not None:
        fresh = (lambda: function) if keeps == "worker" else Built(function, package=package).fresh
        return lambda inputs, session: call(partial(fresh(), state=state_for(inputs)), inputs, session)
    if keeps == "worker":
        return _adapt_call(function)
    built = Built(function, package=package)
    if built.is_changeless:
        return _adapt_call(function)
    return lambda inputs, session: call(built.fresh(), inputs, session)


def _adapt_call(function: Callable[..., Any]) -> Callable[[Any, Any], Any]:
    return partial(_invoker(function), function)


def _invoker(function: Callable[..., Any]) -> Callable[[Callable[..., Any], Any, Any], Any]:
    """Return an invoker that passes the session only if the signature accepts it."""
    try:
        parameters = inspect.signature(function).parameters
    except TypeError, ValueError:  # a builtin without a signature
        return lambda function, inputs, _session: function(inputs)
    kinds = [parameter.kind for parameter in parameters.values()]
    positional = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    session = parameters.get("session")
    if session is not None and session.kind is not inspect.Parameter.POSITIONAL_ONLY:
        return lambda function, inputs, session: function(inputs, session=session)
    if inspect.Parameter.VAR_KEYWORD in kinds:
        return lambda function, inputs, session: function(inputs, session=session)
    required = [p for p in parameters.values() if p.kind in positional and p.default is inspect.Parameter.empty]
    if len(required) >= 2:
        return lambda function, inputs, session: function(inputs, session)
    return lambda function, inputs, _session: function(inputs)
