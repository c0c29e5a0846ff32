"""`CoreNode`: the lifecycle of a mesh member, and the API of its channels, gossip and Raft.

    identity -> components (assembly.py) -> join -> serving -> drain -> close in reverse order

It imports no feature. Decision logic belongs in the components, not here.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Coroutine, Mapping
from contextlib import AsyncExitStack, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self

from channels import forks
from consensus.machines import formats
from meshnode.cluster.absent_servers import AbsentServers
from meshnode.cluster.security.factory import with_default_key
from meshnode.core.config.node import Config
from meshnode.core.config.secrets import secret_values
from meshnode.core.host import failed_writes
from meshnode.core.logs import get_logger, log_as_a_library, log_context, register_node_context
from meshnode.core.node_identity import Identity, load_identity
from meshnode.core.node_names import default_name
from meshnode.core.runtime.lifetime import Lifetime
from meshnode.core.runtime.streams import Stream
from meshnode.core.text.redaction import register_secret
from meshnode.core.tracing import SpanRecorder
from meshnode.errors import Closed, ConfigError, MeshError
from meshnode.mesh import Member, MemberChange
from meshnode.node.core.admission import Admission
from meshnode.node.core.assembly import CoreAssembly
from meshnode.node.core.components import CoreComponents
from meshnode.node.core.data_directory import hold
from meshnode.node.core.dispatch import Dispatch
from meshnode.node.core.drain import Drain, drain_timeout_s
from meshnode.node.core.events import NodeEvents
from meshnode.node.core.facade import NodeMesh
from meshnode.node.core.former_mesh import FormerMesh
from meshnode.node.core.listeners import Profile
from meshnode.node.core.member_directory import MemberDirectory
from meshnode.node.core.name_conflicts import NameConflicts
from meshnode.node.core.user_handlers import UserHandler
from meshnode.state.hold import Hold
from meshnode.state.replication.messages import LocateLeader
from meshnode.state.variables import serving_declarations

if TYPE_CHECKING:
    from meshnode.cluster.security.keyed_mesh import MeshSecurity
    from meshnode.node.core.live_topics import LiveTopics
    from meshnode.node.core.telemetry import Telemetry
    from meshnode.state.sessions import Session
    from meshnode.state.variables import Variables

log = get_logger("meshnode.node")

_CONFIRM_S = 3.0  # how long a retiring node waits for its successor


class CoreNode:
    """A member with only channels, gossip and Raft: `async with CoreNode(Config(port=0)) as node`.

    It has members, calls, events, telemetry, live values, variables and sessions. `Node` adds HTTP, workers, models and
    jobs, whose settings a core node ignores. Starting raises ConfigError or JoinError, and leaves nothing open.
    """

    def __init__(
        self,
        config: Config | None = None,
        *,
        handlers: Mapping[str, UserHandler] | None = None,
        identity: Identity | None = None,
    ) -> None:
        """Create a node. handlers: each `handler(args, context)` that peers may `call`, by name."""
        log_as_a_library()
        self.config = with_default_key(Config() if config is None else config)
        self.identity = identity or load_identity(self.config.data_dir)
        is_persistent = identity is not None or self.config.data_dir is not None
        self.name = self.config.name or default_name(self.identity.node_id, is_persistent=is_persistent)
        register_secret(*secret_values(self.config.model_dump(mode="json")))
        self.directory = MemberDirectory()
        self.former_mesh = FormerMesh()
        self.spans = SpanRecorder(self.name) if self.config.spans else None
        self.dispatch = Dispatch(self.spans, self.name)
        self.dispatch.user_handlers.node = self
        for name, handler in (handlers or {}).items():
            self.dispatch.serve_user(name, handler)
        self._admission = Admission(self.node_id, self.name)
        self.dispatch.admit = self._admission.assembling
        self.mesh = NodeMesh(self.identity.node_id, self.directory, self.dispatch)
        self._name_conflicts = NameConflicts(self.node_id, self.directory, self.dispatch.request)
        self._failed_writes = failed_writes.FailedWrites()
        self.absent_servers = AbsentServers(
            self.config.data_dir if self.config.role == "node" else None, self._failed_writes
        )
        self.absent_servers.serve(self.mesh)
        self._parts: CoreComponents | None = None
        self._stack: AsyncExitStack | None = None
        self._pid: int | None = None  # of the process that started it
        self._serving = self._joined = False
        self._left = asyncio.Event()
        self._lifetime = Lifetime()  # ends together with `_left`
        self._leaving = False
        self._failure: Exception | None = None
        self._stopping: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start all components, join the mesh and begin serving. Can be called only once."""
        with log_context(self._log_fields), self._failed_writes.active():
            await self._start()

    async def _start(self) -> None:
        if self._stack is not None:
            raise MeshError("this node was already started; create a new one")
        self._stack, self._pid = AsyncExitStack(), os.getpid()
        self._stack.enter_context(forks.owning_loop())
        self._stack.callback(self.directory.lifetime.close)
        self._stack.callback(register_node_context(self._log_fields))
        try:
            if self.config.data_dir is not None:
                self._stack.callback(hold(self.config.data_dir))
            if self.spans is not None and self.config.otlp is not None:
                from meshnode.integrations.otel import export

                self._stack.push_async_callback(asyncio.to_thread, export(self.spans, self.config.otlp))
            await self._assemble(self._assembly(self._stack))
            self._stack.push_async_callback(self._name_conflicts.close)
            await self._stack.enter_async_context(self._failed_writes.retrying())
            async with self._lifetime.guard():
                await self._join()
            self._lifetime.check()
            self._stack.enter_context(serving_declarations(self.variables))
        except BaseException as error:
            self._mark_left()
            if self._stopping is not None:  # components must close one at a time
                await asyncio.wait([self._stopping])
            await self._stack.aclose()
            if isinstance(error, Closed) and self._failure is not None:
                raise self._failure from None
            raise
        self._serving = self._joined = True
        log.info("serving", node=self.name, node_id=self.node_id, mesh=self.mesh_id, gossip=self.ready["gossip"])

    async def _assemble(self, core: CoreAssembly) -> None:
        parts = await core.make(Profile(), {})
        await core.start(parts)
        core.stack.push_async_callback(parts.supervisor.close)
        self._parts = parts

    async def _join(self) -> None:
        self.dispatch.admit = self._admission.joining
        await self._running().join()
        self.dispatch.admit = None
        await self._running().register_variables()

    def _assembly(self, stack: AsyncExitStack) -> CoreAssembly:
        return CoreAssembly(
            config=self.config,
            identity=self.identity,
            name=self.name,
            directory=self.directory,
            former_mesh=self.former_mesh,
            absent_servers=self.absent_servers,
            dispatch=self.dispatch,
            mesh=self.mesh,
            spans=self.spans,
            fail=self.fail,
            stack=stack,
            lifetime=self._lifetime,
        )

    async def leave(self, *, force: bool = False) -> dict[str, Any]:
        """Leave the mesh for good: `retire`, then `drain`. Return the failure tolerance that remains."""
        remaining = await self.retire(force=force)
        await self.drain()
        return remaining

    async def retire(self, *, force: bool = False) -> dict[str, Any]:
        """Hand over this node's runs and vote, the first step of `leave`. The last voter keeps its vote if it must.

        Return the `durability`, `failure_tolerance` and `voters_down` of the mesh without this node, as in `status`.
        Unless the handover is confirmed, `needed_by` names any nodes that have not retired, and so may need this one's
        data. The result is empty if the node is already offline, or has no other node to leave behind.
        Unless forced, raises Unreachable and keeps serving if no other node can take a run's only copy, or offers one
        of its programs or models.
        """
        if self._parts is not None and not self._left.is_set():
            for feature in self._parts.features:
                await feature.evacuate(force=force)
        self._serving = False
        self._leaving = True
        if self._parts is None or self._left.is_set():
            return {}
        remaining = await self._parts.retire()
        others = [member for member in self.members() if member.role == "node" and member.node_id != self.node_id]
        if not others and not self.absent_servers.names:
            return {}
        log.info("retiring from the mesh", remaining=remaining["durability"])
        present = [one.name for one in others if one.state in ("alive", "suspect") and not one.retiring]
        needed_by = sorted({*present, *self.absent_servers.names})
        if needed_by and not await self._is_replaced(remaining):
            remaining["needed_by"] = needed_by
        return remaining

    async def _is_replaced(self, remaining: Mapping[str, Any]) -> bool:
        """Whether another leader has committed a configuration without this node's vote.

        This node's own view is not enough: it includes uncommitted changes, and voters that have just died.
        """
        if self.name in remaining["voters_down"]:
            return False
        if self.config.role == "client" or self.config.data_dir is None:  # it stores no log
            return True
        with suppress(TimeoutError):
            async with asyncio.timeout(_CONFIRM_S):
                while remaining["durability"] and remaining["failure_tolerance"] >= 0:
                    for voter in set(self._running().replication.status().voters) - {self.node_id}:
                        with suppress(MeshError):
                            view = await self.mesh.request(voter, LocateLeader(), timeout_s=_CONFIRM_S / 3)
                            is_committed = view.leader == voter and view.commit_index >= view.configuration_index
                            if is_committed and self.node_id not in view.voters:
                                return True
                    await asyncio.sleep(0.05)
        return False

    async def drain(self) -> None:
        """Reject new work, finish running work within `drain_timeout_s`, and go offline.

        The node then stops; `stop` waits for that. A steady host with a data directory keeps its vote, because it is
        expected back.
        """
        self._serving = False
        self._leaving = True
        if self._parts is not None and not self._left.is_set():
            timeout_s = drain_timeout_s(self.config, graceful=self._stopping is None)
            await Drain(self._parts, self.dispatch, self._admission).run(timeout_s)
            await self._parts.go_offline()
        self._mark_left()

    def _mark_left(self) -> None:
        self._left.set()
        self._lifetime.close()
        if self._joined:  # or its calls and writes would go on waiting, and a rejected node would acknowledge writes
            self._begin_stop()

    async def wait_left(self) -> None:
        """Wait until the node has left. Raises its fatal error, if any."""
        await self._left.wait()
        if self._failure is not None:
            raise self._failure

    def fail(self, error: Exception) -> None:
        """Stop after a fatal error, and wake `wait_left`."""
        self._serving = False
        if self._failure is None:
            # Log now, because shutdown may be slow or cut short.
            log.error("fatal error", error=str(error), exc_info=None if isinstance(error, MeshError) else error)
            self._failure = error
        self._mark_left()

    async def stop(self) -> None:
        """Drain and close all components. Idempotent and shielded from cancellation. A no-op in a forked child."""
        if self._pid in (None, os.getpid()):
            await asyncio.shield(self._begin_stop())

    def _begin_stop(self) -> asyncio.Task[None]:
        if self._stopping is None:
            with log_context(self._log_fields), self._failed_writes.active():
                self._stopping = asyncio.get_running_loop().create_task(self._stop())
        return self._stopping

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.stop()

    @property
    def node_id(self) -> str:
        """32 hex digits, the hash of the node's key."""
        return self.identity.node_id

    @property
    def mesh_id(self) -> str:
        """The id of the node's mesh."""
        return self._running().membership.mesh_id or ""

    @property
    def serving(self) -> bool:
        """Whether the node accepts work: from the end of `start` until it begins to leave."""
        return self._serving

    @property
    def phase(self) -> Literal["joining", "serving", "leaving"]:
        """The node's lifecycle phase."""
        if self._left.is_set() or self._leaving:
            return "leaving"
        return "serving" if self._joined else "joining"

    standing = phase

    @property
    def failure(self) -> Exception | None:
        """The fatal error that `wait_left` raises, if any."""
        return self._failure

    @property
    def ready(self) -> dict[str, Any]:
        """The content of `--ready-file`."""
        me = self.mesh.me
        return {
            "name": self.name,
            "node_id": self.node_id,
            "mesh_id": self.mesh_id,
            "pid": os.getpid(),
            "gossip": self._running().network.monitor.direct.address,
            "http": self._running().http,
            "channels": dict(me.channels),
        }

    def members(self) -> list[Member]:
        """All known members, this node included, sorted by name."""
        return self.directory.members()

    def watch(self) -> Stream[MemberChange]:
        """Stream all subsequent membership changes, in order, until the stream is closed or the node stops."""
        return self._lifetime.attach(self.directory.watch())

    def status(self) -> dict[str, Any]:
        """Return the state of Raft and the channels. Nodes appear as ids; `leader` is None if unknown."""
        state = self._running().replication.status()
        conflicts = self._name_conflicts.describe()
        split = self.former_mesh.problem
        return {
            "name": self.name,
            "node_id": self.node_id,
            "mesh_id": self.mesh_id,
            "members": sum(member.state == "alive" for member in self.members()),
            **({"name_conflicts": conflicts} if conflicts else {}),
            **({"other_mesh": split} if split else {}),
            "leader": state.leader,
            "term": state.term,
            "commit_index": state.commit_index,
            "applied_index": state.applied_index,
            "voters": list(state.voters),
            "learners": list(state.learners),
            **self._running().replication.describe_voters(),
            "release": self.mesh.me.release,
            "format": self.mesh.state.machine.format,
            "outdated": [each for each in (*state.voters, *state.learners) if self._is_outdated(each)],
            "channels": self._running().channels.statistics(),
            "security": self.security(),
            "log": self._running().replication.statistics(),
            "errors": {category.value: count for category, count in sorted(self.dispatch.failures.items())},
        }

    def _is_outdated(self, node_id: str) -> bool:
        """Whether a node must be upgraded before the shared state can use the newest format."""
        member = self.directory.get(node_id)
        return member is not None and member.format < formats.NEWEST

    @property
    def events(self) -> NodeEvents:
        """Broadcast events (`send`) and queries (`query`)."""
        return self._running().events

    @property
    def live(self) -> LiveTopics:
        """Publish and subscribe on the real-time channel: `node.live.publish("best", 0.9)`."""
        return self._running().live

    @property
    def telemetry(self) -> Telemetry:
        """Lossy publish and subscribe on the telemetry channel: `node.telemetry.publish("latency", 0.2)`."""
        return self._running().telemetry

    def round_trips(self) -> Mapping[str, float]:
        """Return the smoothed gossip round-trip time in seconds to each probed member, by node id."""
        return self._running().membership.round_trips()

    def security(self) -> dict[str, Any]:
        """Return the node's security status, with key ids but no keys."""
        secured = self._running().secured
        return secured.describe() if secured is not None else {"encrypted": False}

    def reload_keys(self) -> dict[str, Any]:
        """Reload the mesh key file. Return the security status and the peers that lost access.

        Raises ConfigError, and changes nothing, if the file is invalid.
        """
        return self._secured().reload()

    def revoke(self, statement: bytes) -> dict[str, Any]:
        """Broadcast a revocation from the mesh's certificate authority. Raises ConfigError if it is invalid."""
        return self._secured().revoke(statement)

    @property
    def variables(self) -> Variables:
        """The mesh's shared variables."""
        return self._running().variables

    def session(self, *, ttl_s: float = 30.0, metadata: Mapping[str, str] | None = None) -> Session:
        """Return a session for `async with`. Variables registered in it are removed when it ends.

        Entering it raises InvalidInput, NoLeader or OutcomeUnknown.

        Args:
            ttl_s: how many seconds the session outlives this node, if the node dies.
        """
        return self._running().sessions.make(ttl_s, metadata)

    def hold(self, name: str, *, ttl_s: float = 30.0, timeout_s: float | None = None) -> Hold:
        """Wait to become the only holder of a name: `async with node.hold("scheduler") as session`.

        Entering it raises MeshTimeout, InvalidInput or Closed. If the session is lost, the block is canceled, and
        raises SessionEnded. So it does when the node stops, but then keeps the name while it cleans up, for at most
        `leave_timeout_s`.

        Args:
            ttl_s: how many seconds the name stays taken if this node dies.
            timeout_s: the longest wait; 0 tries once.
        """
        return Hold(self._running().sessions, name, ttl_s, timeout_s)

    def call(
        self,
        peer: str,
        method: str,
        args: Any = None,
        *,
        timeout_s: float | None = None,
        channel: Literal["inference", "coordination"] = "inference",
    ) -> Coroutine[Any, Any, Any]:
        """Call an `@app.handler` on a peer, and return its result, which must be serializable.

        Args:
            peer: a member's name or id.
            method: the handler's name.
            args: any serializable value.
            timeout_s: by default, the setting `call_timeout_s`.
            channel: "coordination" is for small, urgent calls. They start in order, and overtake a backlog on
                inference.

        Raises:
            RemoteError: the handler raised an exception.
            UnknownMethod: the peer has no such handler.
            Unreachable: the peer is unknown or down.
            Overloaded: too many calls to it are in flight.
            MeshTimeout: no response arrived in time.
            TooLarge: a message exceeds the channel's limit.
            InvalidInput: an argument is invalid.

        Examples:
            >>> app = meshnode.App()
            >>> @app.handler("add")
            ... async def add(args, context):
            ...     return args["a"] + args["b"]
            >>> async def main():
            ...     async with meshnode.Node(meshnode.Config(port=0, name="host-a"), app=app) as node:
            ...         return await node.call("host-a", "add", {"a": 1, "b": 2})
            >>> asyncio.run(main())
            3
        """
        return self.mesh.call(peer, method, args, timeout_s=timeout_s or self.config.call_timeout_s, channel=channel)

    def _secured(self) -> MeshSecurity:
        secured = self._running().secured
        if secured is None:
            raise ConfigError("this mesh has no key; start its nodes without --insecure")
        return secured

    def _log_fields(self, operation: str | None) -> dict[str, Any]:
        """Return this node's fields for a log record."""
        where: dict[str, Any] = {"node": self.name}
        if self._parts is not None and (term := self._parts.replication.status().term):
            where["term"] = term
        if operation is not None and (channel := self.dispatch.channel_of(operation)) is not None:
            where["channel"] = channel
        return where

    def _running(self) -> CoreComponents:
        if self._parts is None:
            raise MeshError("the node is not started; use `async with Node(...)`")
        return self._parts

    async def _stop(self) -> None:
        try:
            await self.drain()
        finally:
            self._mark_left()
            if self._stack is not None:
                await self._stack.aclose()
