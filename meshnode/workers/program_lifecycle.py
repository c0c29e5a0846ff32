"""Programs with a life cycle: `init(session)` does the setup that `forward` reuses on every call.

    class Answer:
        def init(self, session):                     # sync or async; put slow setup here
            self.strategy = STRATEGIES[session.variables["strategy"]]()

        def forward(self, inputs, session=None):
            return self.strategy(inputs)

`init` runs on a fresh copy of the built program, before the first `forward` call. It runs again, on a new copy,
whenever a variable that it read has a different value in the calling session. So a variable that is set anywhere in the
mesh takes effect with the next run, nothing is restarted, and no run sees a program that is partly initialized.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import threading
from collections.abc import Callable, Iterator, Mapping
from contextvars import copy_context
from typing import Any

from meshnode.errors import AppError
from meshnode.programs.isolation.program_copies import Built
from meshnode.state.json_values import for_reader
from meshnode.state.variable_declarations import variables_here
from meshnode.workers.program_session import ProgramSession

#: Size of the LRU cache of initialized copies, per program.
MAX_PREPARED = 8
_MISSING = object()


def has_life_cycle(instance: Any) -> bool:
    """Whether a program has `init(session)` and `forward`."""
    return callable(getattr(instance, "init", None)) and callable(getattr(instance, "forward", None))


class TrackedVariables(Mapping[str, Any]):
    """A view of the variables that records which ones are read."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = values
        self.seen: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        value = self.seen[name] = self._values.get(name, _MISSING)
        if value is _MISSING:
            raise KeyError(name)
        return for_reader(value)  # `init` may change it

    def __iter__(self) -> Iterator[str]:
        self.seen.update(self._values)
        return iter(self._values)

    def __len__(self) -> int:
        self.seen.update(self._values)
        return len(self._values)


class ProgramLifecycle:
    """Initializes copies of a program on demand. Thread-safe.

    adapt: wraps a copy's `forward` as `(inputs, session)`.
    """

    def __init__(
        self, instance: Any, adapt: Callable[[Callable[..., Any]], Callable[[Any, Any], Any]], *, package: str = ""
    ) -> None:
        self._made = instance
        self._built = Built(instance, package=package)
        self._adapt = adapt
        self._prepared: list[tuple[dict[str, Any], Callable[[Any, Any], Any]]] = []  # the newest last
        self._lock = threading.Lock()
        self._async_lock = asyncio.Lock()
        if inspect.iscoroutinefunction(instance.init) and not inspect.iscoroutinefunction(instance.forward):
            raise AppError("its init is async and its forward is not; make both async, or neither")

    def call(self, inputs: Any, session: ProgramSession) -> Any:
        """Run a synchronous program."""
        with self._lock:
            forward = self._find(session)
            if forward is None:
                program, init_session, reads = self._copy(session)
                copy_context().run(_init, program, init_session)
                forward = self._keep(program, reads)
        return forward(inputs, session)

    async def acall(self, inputs: Any, session: ProgramSession) -> Any:
        """Run an async program; a synchronous `init` runs in a thread."""
        async with self._async_lock:
            forward = self._find(session)
            if forward is None:
                program, init_session, reads = self._copy(session)
                if inspect.iscoroutinefunction(program.init):
                    context = copy_context()
                    context.run(variables_here.set, reads)
                    await asyncio.get_running_loop().create_task(program.init(init_session), context=context)
                else:
                    await asyncio.to_thread(copy_context().run, _init, program, init_session)
                forward = self._keep(program, reads)
        return await forward(inputs, session)

    def _find(self, session: ProgramSession) -> Callable[[Any, Any], Any] | None:
        values = session.variables
        for index, (seen, forward) in enumerate(self._prepared):
            if all(_same(values.get(name, _MISSING), value) for name, value in seen.items()):
                self._prepared.append(self._prepared.pop(index))
                return forward
        return None

    def _copy(self, session: ProgramSession) -> tuple[Any, ProgramSession, TrackedVariables]:
        reads = TrackedVariables(session.variables)
        init_session = ProgramSession(
            session.id, session.caller, session.attempt, reads, session.tools, session.program, session.run
        )
        program = self._built.fresh()
        return copy.copy(program) if program is self._built.program else program, init_session, reads

    def _keep(self, program: Any, reads: TrackedVariables) -> Callable[[Any, Any], Any]:
        forward = self._adapt(program.forward)
        self._prepared.append((reads.seen, forward))
        del self._prepared[:-MAX_PREPARED]
        return forward


def _same(one: Any, other: Any) -> bool:
    if type(one) in (dict, list):
        return repr(one) == repr(other)  # unlike ==, this tells True from 1
    return one is other or (type(one) is type(other) and bool(one == other))


def _init(program: Any, session: ProgramSession) -> None:
    variables_here.set(session.variables)  # for code that reads variables through their declarations
    program.init(session)
