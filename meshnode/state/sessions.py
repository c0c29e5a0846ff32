"""Sessions: scopes whose variables are removed when the work ends or its node dies.

    async with node.session(ttl_s=30) as session:
        await session.variables.register("attempt", int, 0)      # mesh-wide, until the session ends
        await session.variables.set("attempt", 1)

A session is renewed in the background. It ends when its block exits, or after `ttl_s` seconds of log time without a
renewal. Its variables are removed atomically with it.

The session id is secret, because it allows ending the session. Programs called within the block identify the session by
`key` and see the latest values of its variables on any node.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from types import TracebackType
from typing import TYPE_CHECKING, Any

import structlog

from consensus.machines.sessions import Renew, Start, Stop
from consensus.machines.sessions import Sessions as SessionTable
from meshnode.core.cleanup import uninterrupted
from meshnode.core.serialization import pack
from meshnode.core.task_context import current_session
from meshnode.errors import InvalidInput, MeshError, NoLeader
from meshnode.mesh import State
from meshnode.state.json_values import for_reader
from meshnode.state.variables import OWN_WRITES_S, Variables

if TYPE_CHECKING:
    from meshnode.state.variable_declarations import Variable

log = structlog.get_logger("meshnode.sessions")

RENEWALS_PER_TTL = 3.0  # renewals per TTL
STOP_S = 2.0


def key_of(session_id: str) -> str:
    """Derive a session's public key from its secret id."""
    return hashlib.sha256(session_id.encode()).hexdigest()[:8]


class Session:
    """A single-use scope for one piece of work: `async with node.session() as session`.

    `variables` works like `node.variables`, but variables registered through it are removed when the session ends.
    """

    def __init__(
        self, sessions: Sessions, state: State, variables: Variables, ttl_s: float, metadata: Mapping[str, str]
    ) -> None:
        self.variables = variables
        self._sessions = sessions
        self._state = state
        self._ttl_s = ttl_s
        self._metadata = metadata
        self._id = secrets.token_hex(16)
        self._renewing: asyncio.Task[None] | None = None
        self._started = False
        self._here = ExitStack()
        self._packed: tuple[int, bytes | None] = -1, None  # cache: (log index, packed values)

    @property
    def alive(self) -> bool:
        """Whether the session is active in this node's copy of the state. False once it has ended or expired."""
        return self._state.machine.sessions.get(self._id) is not None

    @property
    def key(self) -> str:
        """The session's public identifier, shown to programs and on the dashboard."""
        return key_of(self._id)

    async def catch_up(self) -> None:
        """Wait, with a timeout, until `values` reflects this node's writes."""
        with contextlib.suppress(NoLeader):
            await self._state.reach(self._state.written_index, OWN_WRITES_S)

    def values(self) -> bytes | None:
        """Return the session's variables as a serialized mapping, or None if it has none."""
        machine = self._state.machine
        if self._packed[0] != machine.index:
            own = {
                one.declaration.name: for_reader(one.value)
                for one in machine.variables
                if one.declaration.session == self._id
            }
            self._packed = machine.index, pack(own) if own else None
        return self._packed[1]

    @contextlib.contextmanager
    def activate(self) -> Iterator[None]:
        """Make this the current session for calls within the block."""
        token = current_session.set(self)
        try:
            yield
        finally:
            with contextlib.suppress(ValueError):  # exited in a different task, as in fixtures
                current_session.reset(token)

    here = activate  # its name in earlier releases

    async def start(self) -> None:
        """Begin the session. Raises InvalidInput (`ttl_s` is out of bounds), NoLeader, OutcomeUnknown."""
        if self._started:
            raise InvalidInput("a session can be started only once; create a new one")
        self._started = True
        begin = Start(self._id, self._sessions.owner, int(self._ttl_s * 1000), dict(self._metadata))
        self._state.follow()
        if (refusal := SessionTable().check(begin)) is not None:  # only the arguments: the local copy may lag
            raise InvalidInput(refusal.message)
        await self._state.propose(begin)
        self._sessions.opened.add(self)
        self._renewing = asyncio.get_running_loop().create_task(self._renew())
        if not self.alive:  # the local copy lags
            with contextlib.suppress(MeshError):
                await self._state.barrier("linearizable")

    async def stop(self) -> None:
        """End the session and remove its variables. Without a leader, it expires after `ttl_s` instead."""
        if self not in self._sessions.opened:
            return
        self._sessions.opened.discard(self)
        assert self._renewing is not None
        self._renewing.cancel()
        await asyncio.wait([self._renewing])
        with contextlib.suppress(MeshError):
            await self._state.propose(Stop(self._id), STOP_S)
            if self.alive:  # the local copy lags and would still show the session's variables
                await self._state.barrier("linearizable", STOP_S)

    async def __aenter__(self) -> Session:
        await self.start()
        self._here.enter_context(self.activate())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._here.close()
        await uninterrupted(self.stop())

    def __repr__(self) -> str:
        return f"<session of {self._ttl_s:g} s>"

    async def _renew(self) -> None:
        pause = self._ttl_s / RENEWALS_PER_TTL
        while True:
            await asyncio.sleep(pause)
            try:
                await self._state.propose(Renew(self._id), pause)
            except InvalidInput as error:
                log.warning("a session expired before it could be renewed", error=str(error))
                return
            except MeshError as error:
                log.debug("cannot renew a session; retrying", error=str(error))


class Sessions:
    """The open sessions of this node. `owner` is the node id."""

    def __init__(
        self,
        state: State,
        declared: Mapping[str, Variable[Any]],
        owner: str,
        writer: str,
        *,
        mismatch: Callable[[], str | None] = lambda: None,
    ) -> None:
        self._mismatch = mismatch
        self.owner = owner
        self.opened: set[Session] = set()
        self._state = state
        self._declared = declared
        self._writer = writer

    def make(self, ttl_s: float, metadata: Mapping[str, str] | None) -> Session:
        """Create a session without starting it."""
        session: Session
        variables = Variables(
            self._state, self._declared, self._writer, session=lambda: session._id, mismatch=self._mismatch
        )
        session = Session(self, self._state, variables, ttl_s, metadata or {})
        return session

    async def close(self) -> None:
        """End all open sessions."""
        await asyncio.gather(*(session.stop() for session in list(self.opened)))
