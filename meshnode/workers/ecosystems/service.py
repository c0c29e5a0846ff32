"""The ecosystems of one node: those it runs, the calls that it keeps, and how all of them do in the whole mesh.

To the mesh an ecosystem is one more program that a node offers: evaluations, pipelines and callers choose the node, and
choose another if it is lost. What that node does with the task is told in `meshnode.workers.ecosystems.calls`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

import structlog
from msgspec.structs import replace

from meshnode.core.serialization import pack, unpack
from meshnode.core.task_context import tool_depth
from meshnode.core.tracing import HEADER, Spans, traceparent, within
from meshnode.errors import InvalidInput, MeshError, RemoteError
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.evaluation.single_call import run_program
from meshnode.mesh import Caller, Member, Mesh, State
from meshnode.programs.roles import Group, Role
from meshnode.programs.tasks.tool_calls import call_tool, once_known
from meshnode.state.notify_workers import Pushing
from meshnode.usage import Tally
from meshnode.workers.ecosystems.calls import Calls
from meshnode.workers.ecosystems.messages import AskRole, LookAtRoles, RestartRole, RoleReply, RunRole
from meshnode.workers.ecosystems.role_processes import Hosting
from meshnode.workers.jobs import Limits
from meshnode.workers.pool import WorkerPool
from meshnode.workers.program_session import ASK_ROLE
from meshnode.workers.protocol import Task

if TYPE_CHECKING:
    from meshnode.core.config.node import Config
    from meshnode.programs.app import App
    from meshnode.workers.hosts import Host

#: Answers `node.call(peer, name, inputs)`: (inputs, context) -> outputs.
Handler: TypeAlias = Callable[[Any, Any], Awaitable[Any]]


class Work(Protocol):
    """This node's other workers, and what they have loaded."""

    @property
    def ecosystems(self) -> Mapping[str, Group]:
        """What the app declares, by name, as it is now."""
        ...

    @property
    def needs_variables(self) -> bool:
        """Whether runs are refused while the shared variables are unknown."""
        ...

    def run(self, message: RunTask, caller: Caller) -> Awaitable[TaskReply]:
        """Run the task of a program that is no ecosystem."""
        ...

    def new_host(self) -> Host | None:
        """Where further workers live that load the same app; None: wherever a pool has them by itself."""
        ...


log = structlog.get_logger("meshnode.ecosystems")

LOOK_S = 3.0
QUEUE = 1024  # runs that may wait for a role; what comes beyond goes to another node


class Ecosystems:
    """`node.ecosystems`.

    environment: of worker processes, beside this one's. serve(name, handler): answers calls of that name.
    """

    def __init__(
        self,
        mesh: Mesh,
        app: App | None,
        config: Config,
        work: Work,
        *,
        environment: Mapping[str, str],
        serve: Callable[[str, Handler], None],
        spans: Spans | None,
    ) -> None:
        self._mesh = mesh
        self._app = app
        self._config = config
        self._work = work
        self._environment = environment
        self._spans = spans
        self._serve = serve
        self._served: set[str] = set()
        self._following: asyncio.Task[None] | None = None
        self.models = Tally()  # what roles asked of models
        self._pushing: Pushing | None = None  # the variables to the roles
        mesh.serve(RunTask, self.run)
        mesh.serve(RunRole, self._run_role)
        mesh.serve(AskRole, lambda message, caller: self._calls.ask(message, caller))
        mesh.serve(LookAtRoles, lambda _, __: self.describe())
        mesh.serve(RestartRole, lambda message, _: self._hosting.restart(message.path))

    # Both are loaded with the first app that is there: a node without one never has a role.

    @cached_property
    def _hosting(self) -> Hosting:
        return Hosting(self._pool)

    @cached_property
    def _calls(self) -> Calls:
        return Calls(self._mesh, self._runners, self._spans)

    # For people.

    async def call(self, name: str, inputs: Mapping[str, Any], *, timeout_s: float = 120.0) -> Any:
        """Call an ecosystem, or any other program, once, and return its outputs.

        Raises RemoteError with what its coordinator raised, MeshTimeout, UnknownMethod, Unreachable.
        """
        with within(self._spans, f"call {name}"):
            return await run_program(self._mesh, name, inputs, timeout_s=timeout_s)

    async def look(self) -> list[dict[str, Any]]:
        """How each role does on each living node; those that do not answer in time are left out."""
        living = [one for one in self._mesh.members() if one.state == "alive" and one.role == "node"]
        asked = (self._mesh.request(one.node_id, LookAtRoles(), timeout_s=LOOK_S) for one in living)
        answers = await asyncio.gather(*asked, return_exceptions=True)
        found = []
        for member, roles in zip(living, answers, strict=True):
            if isinstance(roles, list):
                found += [{"node": member.name, "node_id": member.node_id, **role} for role in roles]
            elif not isinstance(roles, MeshError):
                raise roles
        return sorted(found, key=lambda one: (one["role"].partition(".")[0], one["node"]))

    async def restart(self, path: str, *, node: str | None = None) -> dict[str, list[str]]:
        """Start a role ("inference.cache") or a whole ecosystem anew, on one node or on all; by node, which roles.

        Calls that they have are run again. Raises InvalidInput if nobody has it.
        """
        living = [one for one in self._mesh.members() if one.state == "alive" and one.role == "node"]
        if node is not None and not any(node in (one.name, one.node_id) for one in living):
            raise InvalidInput(f"no living node is called {node!r}; see `meshnode members`")
        found = {}
        reason: MeshError = InvalidInput(f"no living node has a role or ecosystem {path!r}")
        for member in living:
            if node in (None, member.name, member.node_id):
                try:
                    found[member.name] = await self._mesh.request(member.node_id, RestartRole(path), timeout_s=LOOK_S)
                except MeshError as error:
                    reason = error
        if not found:
            raise reason
        return found

    def describe(self) -> list[dict[str, Any]]:
        """Each role that this node runs, in plain values. skipped: calls kept here that went on without it."""
        if self._app is None:
            return []
        return [{**one, "skipped": self._calls.skipped.get(one["role"], 0)} for one in self._hosting.describe()]

    def health(self) -> dict[str, Any]:
        """Degraded while a role that is needed rests, for it ended too often."""
        down = {one["role"]: one["trouble"] for one in self.describe() if one["needed"] and one["state"] == "resting"}
        return {"status": "degraded" if down else "ok", "resting": down}

    # For the node.

    async def run(self, task: RunTask, caller: Caller) -> TaskReply:
        """Answer a task: of an ecosystem here, of any other program as ever."""
        group = self._work.ecosystems.get(task.program)
        if group is None:
            return await self._work.run(task, caller)
        await self._hosting.follow(group, self._mesh.me)  # a client runs its own app if nobody else does
        if self._pushing is not None:
            await self._pushing.prepare(task.after, is_required=self._work.needs_variables)
        with within(self._spans, f"ecosystem {group.name}"):
            return await self._calls.answer(group, task, caller.peer)

    def _handler_of(self, name: str) -> Handler:
        async def answer(inputs: Any, context: Any) -> Any:
            if not isinstance(inputs, Mapping):
                raise InvalidInput(
                    f"ecosystem {name!r}: its inputs are a mapping by name, not a {type(inputs).__name__}"
                )
            left_s = context.deadline - asyncio.get_running_loop().time()
            task = RunTask(name, pack(dict(inputs)), timeout_s=left_s, depth=tool_depth.get())
            reply = await self.run(task, Caller(context.peer, context.deadline, context.trace))
            if reply.error is not None:
                raise RemoteError(reply.error.message, code=reply.error.type)
            return unpack(reply.prediction)

        return answer

    async def start(self, state: State, read: Callable[[], Mapping[str, Any]]) -> None:
        """Begin to start the roles of this node; calls wait for those that they need.

        read: gives the mesh's variables, which roles are told, now and after each change.
        """
        if self._app is None:
            return
        self._pushing = Pushing(state, read, self._hosting.set_variables)
        await self._follow_app("")

    def follow_version(self, version: str) -> None:
        """The node's workers have loaded this version of the app: have its ecosystems, and let all roles load it."""
        if self._pushing is not None:
            self._following = asyncio.get_running_loop().create_task(self._follow_app(version, self._following))

    async def _follow_app(self, version: str, before: asyncio.Task[None] | None = None) -> None:
        if before is not None:
            await asyncio.wait([before])
        groups = self._work.ecosystems
        for name in groups.keys() - self._served:
            self._served.add(name)
            try:
                self._serve(name, self._handler_of(name))
            except MeshError as error:
                log.warning("an ecosystem can't be called as a handler", name=name, error=str(error))
        if self._config.role == "node" and self._config.workers > 0:
            for name in self._hosting.names - groups.keys():
                await self._hosting.drop(name)
            for group in groups.values():
                await self._hosting.follow(group, self._mesh.me)
        self._hosting.follow_version(version)

    async def drain(self, timeout_s: float) -> None:
        """Let what runs here come to its end: calls first, which need the roles."""
        if self._app is None:
            return
        loop = asyncio.get_running_loop()
        ends = loop.time() + timeout_s
        await self._calls.drain(timeout_s)
        await self._hosting.drain(max(0.0, ends - loop.time()))

    async def close(self) -> None:
        """End all roles."""
        if self._pushing is not None:
            self._pushing.stop()
        if self._following is not None:
            self._following.cancel()
            await asyncio.wait([self._following])
        if self._app is not None:
            await self._calls.close()
            await self._hosting.close()

    def _pool(self, role: Role, on_ended: Callable[[str], None]) -> WorkerPool:
        assert self._app is not None, "it declares the role"
        memory_mb = self._config.worker_memory_mb
        pool = WorkerPool(
            self._app,
            workers=min(1, self._config.workers),
            threads=role.parallel or self._config.worker_threads,
            limits=Limits(queue=QUEUE, memory_limit_bytes=memory_mb * 2**20 if memory_mb else None, forgiven=1),
            on_tool_call=self._asked,
            on_ended=on_ended,
            host=self._work.new_host(),
            environment=self._environment,
        )
        pool.models = self.models
        return pool

    def _runners(self, name: str) -> list[Member]:
        root = name.partition(".")[0]
        me = self._mesh.me
        members = [one for one in self._mesh.members() if one.node_id != me.node_id and root in one.programs]
        found = [one for one in members if one.state in ("alive", "suspect") and one.role == "node"]
        return [*found, me] if root in self._hosting.names else found

    async def _run_role(self, message: RunRole, keeper: Caller) -> TaskReply:
        if self._pushing is not None:
            await self._pushing.prepare(is_required=self._work.needs_variables)
        span = None if self._spans is None else self._spans.begin(f"run {message.role}")
        trace = None if span is None else {"trace": span.trace, "span": span.id}
        try:
            result = await self._hosting.run(message, keeper.peer, trace)
        except BaseException as error:
            if span is not None:
                span.end(error)
            raise
        if span is not None:
            span.attributes["worker"] = str(result.worker)
            span.end()
        return replace(result, version=self._hosting.version_of(message.role, result.worker))

    async def _asked(self, name: str, args: dict[str, Any], task: Task) -> Any:
        """A role here calls a tool, or asks another role: at the node that keeps its call."""
        if name != ASK_ROLE:
            owner = task.caller or self._mesh.me.node_id
            return await once_known(
                self._mesh, owner, lambda: call_tool(self._mesh, owner, name, args, timeout_s=task.timeout_s)
            )
        keeper, _, part = task.session.partition("/")
        message = AskRole(part, args["role"], args["inputs"], args["nth"])
        with self._spans.span(f"ask {args['role']}", _context(task)) if self._spans is not None else nullcontext():
            reply: RoleReply = await once_known(
                self._mesh, keeper, lambda: self._mesh.request(keeper, message, timeout_s=task.timeout_s)
            )
        return unpack(reply.outputs) if reply.outputs else {}, reply.skipped


def _context(task: Task) -> Mapping[str, str] | None:
    """Of the span that a run belongs to."""
    return {HEADER: traceparent(task.trace["trace"], task.trace["span"])} if task.trace else None
