"""`async with node.hold(name) as session`: waits until a session of this node is the name's only holder.

The name is a variable of the holder's session, and its version is the holder's fencing token. A waiter opens its
session in advance, and sleeps until the variable is removed. The state machine has then passed it to the first waiter.
Below `formats.SUCCESSION`, the waiters race to register it instead. The waiters of one node take turns, so each node
renews one session for a name.

A stopping node first ends the block: `alive` turns false, and an asynchronous block is canceled. The session is still
renewed and accepts writes until the block exits, so that its cleanup does not overlap with the next holder.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from types import TracebackType
from typing import SupportsFloat

from consensus.machines.composite import Result, registration_for
from consensus.machines.sessions import AWAITS, WRITER
from consensus.machines.values import MAX_NAME_LENGTH
from consensus.machines.variables import Command, Unregister
from meshnode.core.cleanup import uninterrupted
from meshnode.core.logs import get_logger
from meshnode.core.runtime.lifetime import Lifetime
from meshnode.errors import (
    Closed,
    InvalidInput,
    MeshTimeout,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    SessionEnded,
)
from meshnode.recovery import Reason
from meshnode.state.sessions import RETRY_S, Session, Sessions
from meshnode.state.variables import WRITE_TIMEOUT_S

log = get_logger("meshnode.sessions")


class HolderSession(Session):
    """The session that holds `name`. Its `token` is greater than that of every earlier holder."""

    def __init__(self, sessions: Sessions, name: str, ttl_s: float) -> None:
        metadata = {AWAITS: name, WRITER: sessions.writer}
        super().__init__(sessions, sessions.state, sessions.variables_of(lambda: self), ttl_s, metadata)
        self.name = name
        self.token = 0

    async def _acquire(self, *, may_wait: bool) -> None:
        """Start the session and wait for the name. Raises a write's errors, or TimeoutError if it may not wait."""
        await self.start()
        removed = asyncio.Event()
        self._sessions.removals.add(self.name, removed.set)
        try:
            async with self._lifetime.guard():
                while not self.token:
                    known = self._state.machine.variables.get(self.name)
                    if known is None:
                        await self._try_register()
                    elif known.declaration.session == self._id:
                        self.token = known.version
                        self._track(self.name, known.version)
                    elif known.declaration.session is None:
                        raise InvalidInput(
                            f"{self.name} is a variable of no session; unregister it, or hold another name"
                        )
                    elif may_wait:
                        removed.clear()
                        await removed.wait()
                    else:
                        raise TimeoutError
        except Closed:
            self._live_id()  # raises SessionEnded, unless the node has stopped
            raise
        finally:
            self._sessions.removals.remove(self.name, removed.set)
        self._live_id()

    async def _try_register(self) -> None:
        """Try to register the name, and wait until the local copy shows the outcome and all earlier writes."""
        try:
            await self._propose(registration_for(self.name, self._id, self._sessions.writer), WRITE_TIMEOUT_S)
        except InvalidInput as error:
            if error.reason != Reason.CONFLICT:
                raise
            await self._state.barrier("linearizable")
        else:
            await self._state.reach(self._state.written_index)

    def _report_loss(self, **fields: str) -> None:
        if self.token:  # a waiter just opens another session
            super()._report_loss(name=self.name, **fields)

    async def _propose(self, command: Command, timeout_s: float) -> Result:
        if isinstance(command, Unregister) and command.name == self.name and self._has_lease:
            raise InvalidInput(f"{self.name} is held by this session; leave the `hold` block to release it")
        return await super()._propose(command, timeout_s)


class Hold:
    """A single-use asynchronous context manager; see `CoreNode.hold`."""

    def __init__(self, sessions: Sessions, name: str, ttl_s: float, timeout_s: float | None) -> None:
        if not isinstance(name, str) or not 0 < len(name) <= MAX_NAME_LENGTH:
            raise InvalidInput(
                f"the name to hold must be a string of 1 to {MAX_NAME_LENGTH} characters, not {name!r:.50}"
            )
        if timeout_s is not None and not (isinstance(timeout_s, SupportsFloat) and float(timeout_s) >= 0):
            raise InvalidInput(f"timeout_s must be at least 0, or None to wait indefinitely, not {timeout_s!r}")
        self._sessions = sessions
        self._name = name
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._session = HolderSession(sessions, name, ttl_s)  # replaced if it ends during the wait
        self._is_used = False
        self._block = contextlib.AsyncExitStack()
        self._block_lifetime = Lifetime()  # its end cancels an asynchronous block
        self._is_block_canceled: Callable[[], bool] = lambda: False

    async def acquire(self) -> HolderSession:
        """Wait for the name, and return the session that holds it. Raises MeshTimeout, InvalidInput or Closed."""
        if self._is_used:
            raise InvalidInput("a hold can be entered only once; call `hold` again")
        self._is_used = True
        self._session.variables._check_backend()
        may_wait = self._timeout_s != 0
        try:
            async with (
                self._sessions.waiting.guard(),
                asyncio.timeout(self._timeout_s if may_wait else WRITE_TIMEOUT_S),
            ):
                await self._acquire_in_turn(may_wait=may_wait)
        except TimeoutError:
            raise self._timeout_error() from None
        return self._session

    def abandon(self) -> None:
        """End the session without waiting. That also undoes a registration whose outcome is unknown."""
        self._session._resign()

    async def __aenter__(self) -> HolderSession:
        session = await self.acquire()
        self._block.enter_context(session.activate())
        await self._block.enter_async_context(session._lifetime.attach(self._block_lifetime).guard())
        task = asyncio.current_task()
        assert task is not None, "the guard needs a task too"
        earlier_cancellations = task.cancelling()
        self._is_block_canceled = lambda: task.cancelling() > earlier_cancellations
        return session

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        is_lost = error is None and not self._session.alive  # the block ended before its cancellation, or ignored it
        try:
            await self._block.__aexit__(kind, error, traceback)
        except Closed:  # the guard has canceled the block, and nothing else has
            is_lost = True
        if self._session._has_lease:
            await uninterrupted(self._session.stop())
        if is_lost and self._sessions.waiting.is_closed:
            raise SessionEnded(f"{self._name} is no longer held, because this node is stopping; use another node")
        if is_lost:
            raise SessionEnded(f"{self._name} is no longer held, because its session has ended; hold it again")

    async def _acquire_in_turn(self, *, may_wait: bool) -> None:
        turn = self._sessions.turns.setdefault(self._name, asyncio.Lock())
        if turn.locked() and not may_wait:
            raise TimeoutError
        await turn.acquire()
        try:
            while True:
                with contextlib.suppress(SessionEnded, NoLeader, OutcomeUnknown, Overloaded):
                    await self._session._acquire(may_wait=may_wait)
                    break
                self.abandon()
                await asyncio.sleep(RETRY_S)
                self._session = HolderSession(self._sessions, self._name, self._ttl_s)
            self._sessions.waiting.check()  # the guard cancels only in the loop's next iteration
        except BaseException:
            self.abandon()
            turn.release()
            raise

        def on_released(_: object) -> None:
            self._sessions.block_stoppers.discard(self._stop_block)
            turn.release()  # only now, so that the waiters of other nodes come first

        self._sessions.block_stoppers.add(self._stop_block)
        assert self._session._renewing is not None
        self._session._renewing.add_done_callback(on_released)

    async def _stop_block(self, timeout_s: float) -> None:
        """Tell the block to end, and wait until it has exited."""
        session = self._session
        session._work.close()
        try:
            async with asyncio.timeout(timeout_s):
                # A second cancellation would interrupt the cleanup that the first has started.
                while session._has_lease and self._is_block_canceled():  # noqa: ASYNC110 - asyncio has no such event
                    await asyncio.sleep(RETRY_S)
                self._block_lifetime.close()
                await session._lifetime.wait_closed()
        except TimeoutError:
            log.warning(
                "releasing a name whose block is still running; to give it more time, raise leave_timeout_s",
                name=self._name,
                timeout_s=timeout_s,
            )

    def _timeout_error(self) -> MeshTimeout:
        holder = self._session.variables._holder(self._name)
        if self._sessions.state.freshness.outage or not holder:
            reason = "no leader has granted it (see `meshnode status`)"
        else:
            reason = f"{holder} holds it"
        return MeshTimeout(f"cannot hold {self._name} within {self._timeout_s:g} s: {reason}; retry, or wait longer")
