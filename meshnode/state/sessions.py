"""Sessions: what belongs to one piece of work, and goes with it, however it ends.

    async with node.session(ttl_s=30) as session:
        await session.variables.register("attempt", int, 0)      # for the whole mesh, until the session ends
        await session.variables.set("attempt", 1)

A session lives until its block is left, or, if its node dies, until `ttl_s` seconds of the mesh's own time (kept in
the log, by no machine's clock) have passed without a renewal. It is renewed in the background, well before that. What
was registered in it is removed in the same step of the log in which it ends, so nobody sees one without the other.
Its id is nobody's business: who has it could end it. Programs that are run in its block know it by `key`, and have the
newest values of what is registered in it, whichever node they run on.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import secrets
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from types import TracebackType
from typing import TYPE_CHECKING, Any

import structlog

from consensus.machines.sessions import Renew, Start, Stop
from meshnode.core.serialization import pack
from meshnode.core.task_context import session_here
from meshnode.errors import InvalidInput, MeshError, NoLeader
from meshnode.mesh import State
from meshnode.state.variables import OWN_WRITES_S, Variables

if TYPE_CHECKING:
    from meshnode.state.variable_declarations import Variable

log = structlog.get_logger("meshnode.sessions")

RENEW_SHARE = 3.0  # renewals in a time to live
STOP_S = 2.0


def key_of(session_id: str) -> str:
    """What may be shown of a session: by its id it could be ended."""
    return hashlib.sha256(session_id.encode()).hexdigest()[:8]


class Session:
    """What belongs to one piece of work: `async with node.session() as session`. Each session can be used once.

    `variables` is what `node.variables` is, but what it registers is removed when the session ends.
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
        self._packed: tuple[int, bytes | None] = -1, None  # the values, as of this place in the log

    @property
    def alive(self) -> bool:
        """Whether the session lives, as this node sees it: False once it has ended, or expired because no renewal got
        through.
        """
        return self._state.machine.sessions.get(self._id) is not None

    @property
    def key(self) -> str:
        """What programs and the page know it by."""
        return key_of(self._id)

    async def catch_up(self) -> None:
        """Wait until `values` has what this node has written; in a partition, for a while."""
        with contextlib.suppress(NoLeader):
            await self._state.reach(self._state.written_index, OWN_WRITES_S)

    def values(self) -> bytes | None:
        """What is registered in it, a packed mapping; None if nothing is."""
        machine = self._state.machine
        if self._packed[0] != machine.index:
            own = {one.declaration.name: one.value for one in machine.variables if one.declaration.session == self._id}
            self._packed = machine.index, pack(own) if own else None
        return self._packed[1]

    @contextlib.contextmanager
    def here(self) -> Iterator[None]:
        """Whatever is asked for in this block is asked for in this session."""
        token = session_here.set(self)
        try:
            yield
        finally:
            with contextlib.suppress(ValueError):  # left in another task than it was entered in, as fixtures do
                session_here.reset(token)

    async def start(self) -> None:
        """Begin the session. Raises InvalidInput (`ttl_s` is out of bounds), NoLeader, OutcomeUnknown."""
        if self._started:
            raise InvalidInput("a session begins once; make another")
        self._started = True
        begin = Start(self._id, self._sessions.owner, int(self._ttl_s * 1000), dict(self._metadata))
        self._state.follow()
        self._state.check(begin)
        await self._state.propose(begin)
        self._sessions.opened.add(self)
        self._renewing = asyncio.get_running_loop().create_task(self._renew())
        if not self.alive:  # this node's copy lags: what is to belong to the session would be refused
            with contextlib.suppress(MeshError):
                await self._state.barrier("linearizable")

    async def stop(self) -> None:
        """End the session and remove all that was registered in it. If there is no leader, it expires after its
        `ttl_s`.
        """
        if self not in self._sessions.opened:
            return
        self._sessions.opened.discard(self)
        assert self._renewing is not None
        self._renewing.cancel()
        await asyncio.wait([self._renewing])
        with contextlib.suppress(MeshError):
            await self._state.propose(Stop(self._id), STOP_S)
            if self.alive:  # this node's copy lags: what belonged to the session would still be read
                await self._state.barrier("linearizable", STOP_S)

    async def __aenter__(self) -> Session:
        await self.start()
        self._here.enter_context(self.here())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._here.close()
        await asyncio.shield(self.stop())

    def __repr__(self) -> str:
        return f"<session of {self._ttl_s:g} s>"

    async def _renew(self) -> None:
        pause = self._ttl_s / RENEW_SHARE
        while True:
            await asyncio.sleep(pause)
            try:
                await self._state.propose(Renew(self._id), pause)
            except InvalidInput as error:
                log.warning("a session expired before it could be renewed", error=str(error))
                return
            except MeshError as error:
                log.debug("a session could not be renewed, trying again", error=str(error))


class Sessions:
    """Those this node began and has not ended. `owner` is its id."""

    def __init__(self, state: State, declared: Mapping[str, Variable[Any]], owner: str, writer: str) -> None:
        self.owner = owner
        self.opened: set[Session] = set()
        self._state = state
        self._declared = declared
        self._writer = writer

    def make(self, ttl_s: float, metadata: Mapping[str, str] | None) -> Session:
        """A session that has not begun."""
        session: Session
        variables = Variables(self._state, self._declared, self._writer, session=lambda: session._id)
        session = Session(self, self._state, variables, ttl_s, metadata or {})
        return session

    async def close(self) -> None:
        """End them all."""
        await asyncio.gather(*(session.stop() for session in list(self.opened)))
