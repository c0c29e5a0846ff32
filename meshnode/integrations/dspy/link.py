"""The caller's side: sends a program's forward to a node and makes what comes back look as if it had run here.

Where a call runs:

    on a node      usually; what the program raised there is raised here, and MeshTimeout if it took too long
    another node   if the first could not: lost, full, broken, its language model out of reach
    here           if no node could, or something in the call can't travel; why is said once, as a warning

So a failure of the infrastructure is never seen by DSPy, which would score it as the program's own.
"""

from __future__ import annotations

import asyncio
import copy
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from concurrent.futures import Future
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import dspy
import structlog
from dspy.utils import BaseCallback

from meshnode.core.serialization import pack, unpack
from meshnode.core.task_context import SESSION_SETTING, session_here
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import AppError, InvalidInput, MeshError, MeshTimeout, RemoteError
from meshnode.evaluation.scheduler.messages import TaskError
from meshnode.integrations.dspy import failures, lm_serialization, program_attributes, state
from meshnode.integrations.dspy.codec import Classes, NotCarried, decode, encode
from meshnode.integrations.dspy.forward_scheduler import ONCE, Forwards
from meshnode.integrations.dspy.journal import Journal, key_of
from meshnode.integrations.dspy.settings import describe as describe_settings
from meshnode.integrations.dspy.signatures import signature_from_data
from meshnode.integrations.dspy.structure import (
    classes_of,
    digest,
    named_predictors,
    plain_attributes,
    submodules,
    tools_of,
)
from meshnode.integrations.dspy.worker import (
    CALL,
    REPLY,
    Recording,
    check_privileged,
    keeps_of,
    look_for_types,
    models_of,
)
from meshnode.mesh import Mesh
from meshnode.programs.app import App
from meshnode.programs.isolation.program_copies import Built
from meshnode.programs.local_timeout import await_in_time, run_in_time

log = structlog.get_logger("meshnode.dspy")
T = TypeVar("T")


class Link:
    """One client's way to run DSPy programs on the mesh. Safe to use from many threads.

    submit: runs a coroutine on the node's loop. counts: forwards by where they ran, "mesh", "here" or "journal".
    """

    def __init__(
        self,
        mesh: Mesh,
        app: App | None,
        submit: Callable[[Coroutine[Any, Any, Any]], Future[Any]],
        *,
        timeout_s: float,
    ) -> None:
        self._mesh = mesh
        self._app = app
        self._submit = submit
        self._timeout_s = timeout_s
        self._forwards: dict[str, Forwards] = {}
        self._built: dict[str, Known] = {}
        self._models: list[Any] | None = None
        self._lock = threading.Lock()
        self._said: set[str] = set()
        self._told: set[str] = set()
        self._was_alone = True
        self.journal: Journal | None = None
        self.counts: Counter[str] = Counter()

    def build(self, name: str) -> Any:
        """The program as its builder makes it; remembers its shape. Raises AppError."""
        if self._app is None:
            raise AppError("this client has no app, so it knows no program; connect(…, app=app)")
        builder = self._app.programs.get(name)
        if builder is None:
            hint = did_you_mean(name, self._app.programs, end=" ")
            raise AppError(f"no program {name!r}; {hint}the app has: {', '.join(sorted(self._app.programs)) or 'none'}")
        made = builder()
        if not isinstance(made, dspy.Module):
            raise AppError(f"program {name!r} is a {type(made).__name__}, not a dspy.Module; use mesh.evaluate for it")
        look_for_types(self._app)
        built = Built(made, home=builder.__module__)
        self._built[name] = Known(digest(made), plain_attributes(made), built)
        return built.fresh()  # not the one itself: what is changed in it is told by comparing the two

    def fits(self, name: str, module: Any) -> bool:
        """Whether the nodes' own build of a program plus a state is this very program."""
        built = self._built[name]
        mine = plain_attributes(module)
        return digest(module) == built.digest and all(mine.get(k) == v for k, v in built.attributes.items())

    def call(self, name: str, module: Any, base: type, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """What `module(*args, **kwargs)` returns or raises, from wherever it ran."""
        prepared = self._prepare(name, module, args, kwargs, is_async=False)
        key, reply = self._kept(prepared)
        if reply is None and prepared is not None:
            reply = self._wait(self._ask(name, *prepared))
        done = None if reply is None else self._read(name, module, reply)
        if done is None:
            forward: Any = base.forward  # type: ignore[attr-defined]  # a Module has it
            run = partial(run_in_time, self._app, name, lambda: forward(module, *args, **kwargs))
            reply, done = self._here(module, run, key)
        return self._finish(module, reply, done, key)

    async def acall(self, name: str, module: Any, base: type, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """As `call`, for a program that is awaited."""
        prepared = self._prepare(name, module, args, kwargs, is_async=True)
        key, reply = self._kept(prepared)
        if reply is None and prepared is not None:
            reply = await asyncio.wrap_future(self._begin(self._ask(name, *prepared)))
        done = None if reply is None else self._read(name, module, reply)
        if done is None:
            run = base.aforward(module, *args, **kwargs)  # type: ignore[attr-defined]  # made only where it is
            reply, done = await self._here_async(module, await_in_time(self._app, name, run), key)
        return self._finish(module, reply, done, key)

    # Asking.

    def _prepare(
        self, name: str, module: Any, args: tuple[Any, ...], kwargs: dict[str, Any], *, is_async: bool
    ) -> tuple[bytes, bytes] | None:
        """The call and the program's state as they travel; None if the call must run here."""
        try:
            settings = dspy.settings
            if settings.send_stream is not None or settings.stream_listeners:
                raise NotCarried("a stream of the answer, or of its status,")
            if settings.rm is not None:
                raise Changed("a retriever (dspy.settings.rm) can't travel")
            if digest(module) != self._built[name].digest:
                raise Changed("the fields of its signatures were changed since it was built")
            if wish := wish_to_see_inside(module):
                raise NotCarried(f"what {wish} wants to be told of")
            check_privileged(module, kwargs)
            classes = classes_of(module)
            more = self._changes(name, module, classes)
            call = {
                "args": [encode(value, classes, name=f"argument {place}") for place, value in enumerate(args, 1)],
                "kwargs": {key: encode(value, classes, name=key) for key, value in kwargs.items()},
                "lm": lm_serialization.describe(settings.lm),
                "adapter": lm_serialization.describe_adapter(settings.adapter),
                "async": is_async,
                "settings": {
                    "max_trace_size": settings.max_trace_size,
                    "disable_history": bool(settings.disable_history or not settings.max_history_size),
                    "max_errors": settings.max_errors,
                    "num_threads": settings.num_threads,
                },
                **more,
            }
            return pack({CALL: call}, name="inputs"), state.dump(module, classes)
        except Changed as error:
            self.counts["changed"] += 1
            self._say(f"{name} runs here: {error}", once=f"{name} changed")
        except NotCarried as error:
            self._say(f"{name} runs here: {error} can't travel")
        except MeshError as error:
            self._say(f"{name} runs here: {error}")
        return None

    def _changes(self, name: str, module: Any, classes: Classes) -> dict[str, Any]:
        """What the caller changed in DSPy's settings and in the program. Raises Changed if it can't travel."""
        more: dict[str, Any] = {}
        try:
            if own := describe_settings(classes):
                more["own"] = own
        except NotCarried as error:
            raise Changed(f"{error} can't travel") from None
        if changes := program_attributes.changed_since_built(self._built[name].program, module):
            if self._app is None or keeps_of(self._app, name) != "caller":
                raise Changed(
                    f"{program_attributes.names(changes)} changed since it was built "
                    "(@app.program's `keeps` lets it travel)"
                )
            more["held"], absent = program_attributes.as_data(changes, classes)
            if absent:
                raise Changed(f"{absent[0]} changed since it was built, and can't travel")
        return more

    async def _ask(self, name: str, example: bytes, state_data: bytes) -> dict[str, Any] | None:
        """On the loop: what a node replied; None if the call must run here."""
        forwards = self._forwards.get(name)
        if forwards is None:
            known = self._built.get(name)
            acts = known is not None and tools_of(known.program.program)
            limits = {"limits": ONCE} if acts else {}
            forwards = self._forwards[name] = Forwards(self._mesh, name, timeout_s=self._time_of(name), **limits)
        if self._is_alone():
            return None
        try:
            answer = await forwards.run(example, state_data)
            over = answer.error
            if over is not None and _is_refusal(over):
                raise InvalidInput(over.message)
            reply: dict[str, Any] = {} if over is not None else dict(unpack(answer.prediction)[REPLY])
        except MeshTimeout:  # it has run for all the time it may: as in an evaluation, that is its outcome
            self.counts["mesh"] += 1
            raise
        except MeshError as error:
            self._say(f"{name} runs here: {error}")
            return None
        if over is not None:  # it has run, and all that it does is done: not once more
            raise RemoteError(f"{over.type}: {over.message}", code=over.type)
        if "refused" in reply:
            self._say(f"{name} runs here: {reply['refused']}")
            return None
        self.counts["mesh"] += 1
        if absent := reply.get("absent"):
            self.counts["absent"] += 1
            self._say(f"{name}: {absent[0]} can't travel; a StandIn is in its place, or mesh.local runs it here")
        return reply

    def _time_of(self, name: str) -> float:
        """How long one call may take: as the app declares it, else as this client is set."""
        declared = None if self._app is None else self._app.time_limits.get(name)
        return (None if declared is None else declared.timeout_s) or self._timeout_s

    def _begin(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """In the session that its caller works in; threads of DSPy's know that by DSPy's settings alone."""
        context, session = copy_context(), dspy.settings.get(SESSION_SETTING)
        if session is not None and session_here.get() is None:
            context.run(session_here.set, session)
        return context.run(self._submit, work)

    def _wait(self, work: Coroutine[Any, Any, T]) -> T:
        future = self._begin(work)
        try:
            return future.result()
        except BaseException:
            future.cancel()  # Ctrl-C while waiting ends it at the node, too
            raise

    # Here.

    def _here(self, module: Any, run: Callable[[], Any], key: bytes | None) -> tuple[dict[str, Any] | None, _Done]:
        """Run it in this thread; as a reply, too, if it is to be kept."""
        self.counts["here"] += 1
        if key is None:
            with self._model_here():
                return None, _Done([], [], [], run(), None)
        recording = Recording(module, classes_of(module))
        with self._model_here(), recording.context({}):
            try:
                recording.prediction = run()
            except Exception as error:
                recording.error = error
        return _recorded(recording)

    async def _here_async(
        self, module: Any, run: Awaitable[Any], key: bytes | None
    ) -> tuple[dict[str, Any] | None, _Done]:
        """As `_here`, for one that is awaited."""
        self.counts["here"] += 1
        if key is None:
            with self._model_here():
                return None, _Done([], [], [], await run, None)
        recording = Recording(module, classes_of(module))
        with self._model_here(), recording.context({}):
            try:
                recording.prediction = await run
            except Exception as error:
                recording.error = error
        return _recorded(recording)

    def _model_here(self) -> Any:
        """The app's own model for a caller that has configured none, as on a node."""
        own = self._own_models() if dspy.settings.lm is None else []
        return dspy.context(lm=own[0]) if own else dspy.context()

    def _own_models(self) -> list[Any]:
        """What the app's `@app.lm` makes here; empty without one."""
        with self._lock:
            if self._models is None:
                self._models = [] if self._app is None else models_of(self._app)
        return self._models

    def known_models(self) -> list[Any]:
        """Those that a program made here may have."""
        return [*self._own_models(), *([dspy.settings.lm] if isinstance(dspy.settings.lm, dspy.LM) else [])]

    def _kept(self, prepared: tuple[bytes, bytes] | None) -> tuple[bytes | None, dict[str, Any] | None]:
        """In a session: the call's key there, and what an earlier run kept under it."""
        if prepared is None or self.journal is None:
            return None, None
        key = self.journal.occurrence(key_of(*prepared))
        return key, self.journal.find(key)

    def _read(self, name: str, module: Any, reply: Mapping[str, Any]) -> _Done | None:
        """A reply as DSPy's objects; None if the call must run here.

        So it must if the reply can't be read, for a broken node's garbage is not the program's failure; and if the
        nodes' model failed, and this process asks another one, or elsewhere, or with another key.
        """
        if "trouble" in reply and ("error" not in reply or reply.get("asked") not in self._places(module)):
            self._say(f"{name} runs here: the nodes' language model is out of reach ({reply['trouble']})")
            return None
        try:
            return read(module, reply, self._near(name))
        except (MeshError, AttributeError, KeyError, IndexError, TypeError, ValueError) as error:
            self._say(f"{name} runs here: a reply can't be read ({type(error).__name__}: {error})")
            return None

    def _places(self, module: Any) -> set[str]:
        """What a run in this process would ask."""
        with self._model_here():
            asked = [dspy.settings.lm, *(predictor.lm for predictor in named_predictors(module).values())]
        return {failures.place_of(lm) for lm in asked if lm is not None}

    def _near(self, name: str) -> Iterable[str]:
        builder = None if self._app is None else self._app.programs.get(name)
        return () if builder is None else (builder.__module__,)

    def _finish(self, module: Any, reply: Mapping[str, Any] | None, done: _Done, key: bytes | None) -> Any:
        if key is not None and self.journal is not None and reply is not None and done.error is None:
            self.journal.keep(key, reply)
        done.replay(module)
        if done.error is not None:
            raise done.error
        return done.prediction

    def _is_alone(self) -> bool:
        """Whether there was no node in this mesh yet but this client."""
        if self._was_alone:
            me = self._mesh.me.node_id
            self._was_alone = not any(one.role == "node" and one.node_id != me for one in self._mesh.members())
        return self._was_alone

    def _say(self, what: str, *, once: str = "") -> None:
        """A line in the log, if there was none like it, or none of that kind. Alone all runs here, as was wanted."""
        if (once or what) not in self._told and not self._is_alone():
            self._told.add(once or what)
            self._said.add(what)
            log.warning(what)

    def statistics(self) -> dict[str, int]:
        """Forwards by where they ran, and the sends they took with their retries and hedges."""
        figures = Counter(self.counts)
        for forwards in list(self._forwards.values()):
            figures.update(forwards.statistics())
        return dict(figures)


class Changed(Exception):
    """The call runs here: its caller changed something since the program was built that can't travel."""


class Known:
    """What a program was as its builder made it: its shape, its numbers and texts, and all of it."""

    __slots__ = ("attributes", "digest", "program")

    def __init__(self, shape: str, attributes: dict[str, Any], program: Built) -> None:
        self.digest = shape
        self.attributes = attributes
        self.program = program


@dataclass
class _Done:
    """One finished forward in DSPy's own objects.

    history: entries, each with the modules that made the call; changes: what it did to its program, as data.
    """

    trace: list[tuple[Any, Any, Any]]
    usage: list[tuple[str, dict[str, Any]]]
    history: list[tuple[dict[str, Any], list[Any]]]
    prediction: Any
    error: Exception | None
    changes: Any = None

    def replay(self, module: Any) -> None:
        """Bring trace, usage and history to where DSPy would have put them, and what it kept into the program."""
        if self.changes:
            program_attributes.put_all(module, self.changes, classes_of(module))
        trace = dspy.settings.trace
        if trace is not None and dspy.settings.max_trace_size > 0:
            for step in self.trace:
                if len(trace) >= dspy.settings.max_trace_size:
                    trace.pop(0)
                trace.append(step)
        if dspy.settings.usage_tracker is not None:
            for model, entry in self.usage:
                dspy.settings.usage_tracker.add_usage(model, entry)
        if self.history and not dspy.settings.disable_history:
            before = list(dspy.settings.caller_modules or [])
            for entry, callers in self.history:
                lm = next((part.lm for part in reversed([module, *callers]) if getattr(part, "lm", None)), None)
                with dspy.context(caller_modules=before + callers):
                    dspy.BaseLM.update_history(lm or dspy.settings.lm or _NOBODY, {**entry, "response": None})


def _is_refusal(error: TaskError) -> bool:
    """Whether a node did not begin; an error about the prediction is of a run that is over."""
    return error.type == "InvalidInput" and not error.message.startswith("prediction")


def _recorded(recording: Recording) -> tuple[dict[str, Any] | None, _Done]:
    reply = recording.reply()
    # The trace and the usage went to the recording; they are brought to DSPy as those of a node are.
    done = _Done(recording.trace, recording.usage, [], recording.prediction, recording.error)
    return (reply if "trace" in reply and "absent" not in reply else None), done


def wish_to_see_inside(module: Any) -> str | None:
    """A callback's handler that is told of what happens within a program, beside its beginning and its end."""
    callbacks = [*(dspy.settings.callbacks or []), *getattr(dspy.settings.lm, "callbacks", [])]
    for part in submodules(module):
        callbacks += part.callbacks
    for callback in callbacks:
        for name, does_nothing in vars(BaseCallback).items():
            is_inner = name.startswith("on_") and not name.startswith(("on_evaluate", "on_compile"))
            if is_inner and getattr(type(callback), name, does_nothing) is not does_nothing:
                return f"{type(callback).__name__}.{name}"
    return None


def read(module: Any, reply: Mapping[str, Any], near: Iterable[str] = ()) -> _Done:
    """A reply as DSPy's objects, with the module's own predictors. Raises whatever a broken reply leads to."""
    classes = classes_of(module)
    predictors = named_predictors(module)
    signature_of = _signatures(module)

    def told(value: Any) -> Any:
        return decode(value, classes, signature_of, strict=False)

    trace = []
    for name, like, inputs, outputs in reply["trace"]:
        # A predictor that the program made as it ran is none of ours to DSPy, here as there.
        if name is not None:
            predictor = predictors[name]
        else:
            predictor = copy.copy(predictors[like]) if type(like) is str else _new_predictor(like, classes)
        trace.append((predictor, told(inputs), told(outputs)))
    parts = submodules(module)
    history = [(dict(entry), [parts[place] for place in places[1:]]) for entry, places in reply["history"]]
    usage = [(str(model), dict(entry)) for model, entry in reply["usage"]]
    error = None if reply["error"] is None else failures.rebuild(reply["error"], module, classes, near)
    prediction = told(reply["prediction"]) if reply["place"] is None else trace[reply["place"]][2]
    return _Done(trace, usage, history, prediction, error, reply.get("changed"))


def _new_predictor(signature: Any, classes: Classes) -> Any:
    return dspy.Predict(signature_from_data(signature, classes))


def _signatures(module: Any) -> Callable[[Any], Any]:
    predictors = named_predictors(module)

    def signature_of(name: Any) -> Any:
        predictor = predictors.get(name)
        return None if predictor is None else predictor.signature

    return signature_of


class _Nobody:
    """Whose history it would be, had the caller a model of its own."""

    @property
    def history(self) -> list[Any]:
        return []


_NOBODY = _Nobody()
