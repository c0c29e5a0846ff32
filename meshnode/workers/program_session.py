"""The `session` argument of a program: its caller, variables, tools, models and sibling roles."""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any

from meshnode.core.serialization import pack
from meshnode.errors import AppError
from meshnode.programs.tasks.observation import current_observer
from meshnode.workers.output_capture import log_context

if TYPE_CHECKING:
    from meshnode.models.blocking_api import BlockingModels
    from meshnode.models.request_types import Origin

#: (name, arguments) -> the tool's value, or an awaitable of it in an async program
CallTool = Callable[[str, dict[str, Any]], Any]

CALL_ROLE = "ask role"  # pseudo-tool for role calls; not a valid tool name


class ProgramSession:
    """The context of one program run.

    Attributes:
        id: the session or ecosystem call, or "".
        caller: the requesting node.
        attempt: starts at 1.
        variables: a read-only snapshot from the start of the run.
        tools: callable as functions.
        user: the owner of the API key that called the program, or "".
    """

    __slots__ = (
        "_mark",
        "_observer",
        "_roles",
        "attempt",
        "caller",
        "id",
        "program",
        "run",
        "tools",
        "user",
        "variables",
    )

    def __init__(
        self,
        id: str,  # noqa: A002 - as tasks call it
        caller: str,
        attempt: int,
        variables: Mapping[str, Any],
        tools: Tools,
        program: str = "",
        run: str = "",
        mark: str = "",
        user: str = "",
    ) -> None:
        self.id = id
        self.caller = caller
        self.attempt = attempt
        self.variables = variables
        self.tools = tools
        self.program = program
        self.run = run or id
        self._mark = mark
        self._observer = current_observer.get()  # for the threads that the program starts
        self.user = user
        self._roles: Roles | None = None

    @property
    def roles(self) -> Roles:
        """The other roles of its ecosystem: `session.roles.cache(question="Why?")`, awaited in an async program."""
        if "/" not in self.id:  # only ecosystem call ids contain a slash
            raise AppError(f"program {self.program!r} runs by itself; only a role of an ecosystem can call other roles")
        if self._roles is None:
            self._roles = Roles(self.tools)
        return self._roles

    @property
    def models(self) -> BlockingModels:
        """The models of the mesh: `session.models.chat("small", "Why?").text`, awaited in an async program."""
        from meshnode.models.worker_client import models_of  # lazy: not every program uses models

        return models_of(self.origin, self._observer)

    @property
    def origin(self) -> Origin:
        """The origin to which this run's model requests are attributed."""
        from meshnode.core.tracing import traceparent
        from meshnode.models.request_types import Origin

        around = log_context.get()
        trace = traceparent(around["trace"], around["span"]) if "span" in around else ""
        return Origin(
            node=self.caller, user=self.user, program=self.program, run=self.run, trace=trace, mark=self._mark
        )


class Tools:
    """The session owner's tools, on any node: `session.tools.lookup(word="x")`, awaited in an async program.

    Calls raise UnknownMethod, InvalidInput naming the argument, MeshTimeout, or RemoteError if the tool raised.
    """

    __slots__ = ("_call",)

    def __init__(self, call: CallTool) -> None:
        self._call = call

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("__"):
            raise AttributeError(name)
        return lambda **args: self._call(name, args)

    def call(self, name: str, args: Mapping[str, Any]) -> Any | Awaitable[Any]:
        """Call a tool by name with a mapping of arguments."""
        return self._call(name, dict(args))


class Roles:
    """Exposes each role as a function from keyword inputs to outputs.

    A failed optional role returns an empty dict, with the reason in `skipped`. A required role raises RemoteError, or
    MeshTimeout if it stays unavailable.
    """

    def __init__(self, tools: Tools) -> None:
        self._tools = tools
        self._call_counts: Counter[tuple[str, bytes]] = Counter()
        self.skipped: dict[str, str] = {}

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("__"):
            raise AttributeError(name)
        return lambda **inputs: self.call(name, inputs)

    def call(self, name: str, inputs: Mapping[str, Any]) -> Any:
        """Call a role by name with a mapping of inputs."""
        packed = pack(dict(inputs), name=f"{name}'s inputs")
        nth, self._call_counts[name, packed] = self._call_counts[name, packed], self._call_counts[name, packed] + 1
        response = self._tools.call(CALL_ROLE, {"role": name, "inputs": packed, "nth": nth})
        return self._later(name, response) if inspect.isawaitable(response) else self._outputs(name, response)

    async def _later(self, name: str, response: Awaitable[Any]) -> dict[str, Any]:
        return self._outputs(name, await response)

    def _outputs(self, name: str, response: Any) -> dict[str, Any]:
        outputs, why = response
        if why:
            self.skipped[name] = why
        return dict(outputs)
