"""Sends commands to the leader, retrying across leader changes until they resolve or time out.

Commands from one event loop iteration share a request, a proposal and a response; packable ones share an entry. Each
has a sequence number in this node's client session, so a retry applies at most once.

A write ends in one of these ways:
    a result          applied exactly once
    MeshError         not applied: the leader runs another version and cannot decode it
    NoLeader          never applied: it was not sent, or every attempt definitely failed
    OutcomeUnknown    at least one attempt got no response
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

import msgspec

from channels.spec import SLOWEST_BYTES_PER_S
from consensus.raft import client_sessions as clients
from meshnode.core.backoff import backoff_delay
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.logs import get_logger
from meshnode.core.tracing import last_opened_span
from meshnode.errors import (
    Closed,
    InvalidInput,
    MeshError,
    MeshTimeout,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    TooLarge,
    Unreachable,
    from_fault,
)
from meshnode.mesh import Mesh
from meshnode.state.replication.deadlines import Deadlines
from meshnode.state.replication.messages import (
    EXPIRED,
    LOST,
    MALFORMED,
    SUBMIT,
    UNACKNOWLEDGED,
    UNKNOWN,
    CommandOutcome,
    Propose,
    Proposed,
    SendOneWay,
    Submit,
    Submitted,
)
from meshnode.state.replication.pending_writes import (
    CommandCodec,
    InFlightBatch,
    PendingEntry,
    PendingWrite,
    WriteSession,
    outcomes_of,
    packed_entry,
    single_entry,
)

log = get_logger("meshnode.submission")

TRY_S = 5.0
PAUSE_S = 0.02
PAUSE_MAX_S = 0.3
# Small enough to pipeline batches across caller, leader, disks and followers. With 1,024 writes in flight, larger
# batches add no throughput.
BATCH = 192
BATCH_BYTES = 1 << 20
COMMAND_BYTES = 512 << 10
MAX_IN_FLIGHT = 8  # requests in flight; further writes join the next batch
# A request costs at least 0.6 ms of CPU overall, as much as 15 commands. So a few writes go in one batch, and many are
# split into two pipelined halves.
MIN_BATCH = 16
PARTS = 2
MIN_BATCH_FILL = 0.75  # while a batch is in flight, send the next once it is this full
WINDOW = 4000  # outstanding commands per session; the session table holds 4096
WAITING = 100_000

RequestLeader = Callable[[str, list[bytes]], Awaitable[Proposed]]
_ANSWERS = {bytes}
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Submitted).decode


def attempt_s(entries: list[bytes]) -> float:
    """Return the timeout of one attempt, which allows for slow links to the leader and from there to the voters."""
    return TRY_S + 2 * sum(map(len, entries)) / SLOWEST_BYTES_PER_S


class WriteSubmitter[C, T]:
    """Batches this node's writes and submits them to the leader.

    commands                       encodes commands and decodes results
    leader()                       returns the leader, or None if unknown
    look()                         discovers the leader, if none is known
    on_leader_hint(leader)         reports a leader hint from a peer
    propose(entries)               proposes to the local core when this node leads
    send_one_way(peer, command, body)  sends a one-way Submit. If that fails or the write is traced, a Propose
                                   request is used, which costs a task on both sides
    applied(first_index, entries)  reports entries that the leader applied
    """

    def __init__(
        self,
        mesh: Mesh,
        commands: CommandCodec[C, T],
        *,
        leader: Callable[[], str | None],
        look: Callable[[], Awaitable[None]],
        on_leader_hint: Callable[[str | None], None],
        propose: Callable[[list[bytes]], Awaitable[Proposed]],
        send_one_way: SendOneWay,
        applied: Callable[[int, list[bytes]], None],
    ) -> None:
        self._mesh = mesh
        self.request_leader: RequestLeader = lambda to, entries: mesh.request(
            to, Propose(entries), timeout_s=attempt_s(entries)
        )
        self._commands = commands
        self._send = send_one_way
        self._applied = applied
        self._loop: asyncio.AbstractEventLoop | None = None
        self._me = ""
        self.failed = 0  # writes that ended without a result
        self.outage: Callable[[], str | None] = lambda: None  # explains a timeout
        self._leader = leader
        self._find_leader = look
        self._on_leader = on_leader_hint
        self._propose = propose
        self._client: WriteSession | None = None
        self._queue: deque[PendingWrite] = deque()
        self._open: Deadlines[PendingWrite] = Deadlines(self._expire)
        self._number = 0
        self._flights: dict[int, InFlightBatch] = {}
        self._timeouts: Deadlines[InFlightBatch] = Deadlines(self._unanswered)  # timeouts of one-way requests
        self._finding: asyncio.Task[None] | None = None
        self._last_leader: str | None = None
        self._is_due = False
        self._is_batching = False  # the last batch had several writes
        self._recent_pending = 0  # pending writes at the time of the last response
        self._backoff_s = 0.0
        self._retry: asyncio.TimerHandle | None = None
        self._is_closed = False

    def submit(self, command: C, timeout_s: float) -> asyncio.Future[T]:
        """Submit a command to be applied exactly once and return a future for its result.

        The future may fail with NoLeader, OutcomeUnknown, Overloaded, TooLarge or Closed.
        """
        loop = self._loop
        if loop is None:
            loop = self._loop = asyncio.get_running_loop()
            self._me = self._mesh.me.node_id
        future: asyncio.Future[T] = loop.create_future()
        raw, size = b"", self._commands.size(command)
        if size is None:
            raw = self._commands.encode(command)
            size = len(raw)
        if size > COMMAND_BYTES:
            self._fail(future, TooLarge(f"a command of {size} bytes is above the limit of {COMMAND_BYTES}"))
        elif len(self._open.items) >= WAITING:
            self._fail(future, Overloaded(f"this node already has {WAITING} pending writes", retry_after_s=0.5))
        elif self._is_closed:
            self._fail(future, Closed("the node is stopping"))
        else:
            write = PendingWrite(command, loop.time() + timeout_s, future, size, raw)
            self._open.add(write)
            self._queue.append(write)
            if not self._is_due and self._retry is None:
                if self._flights or self._is_batching:
                    self._is_due = True
                    loop.call_soon(self._flush)
                else:  # under light load, batching would only add latency
                    self._flush()
        return future

    @property
    def is_waiting(self) -> bool:
        """Whether a write or a request is pending."""
        return bool(self._open.items or self._flights)

    def leader_changed(self) -> None:
        """Resend writes that are in flight to a former leader."""
        leader = self._leader()
        if leader is None:
            return
        if leader != self._last_leader and self._finding is not None:
            self._finding.cancel()  # it may be waiting for a silent host
        self._last_leader = leader
        for number, flight in list(self._flights.items()):
            if flight.leader == leader:
                continue
            if flight.task is not None:
                flight.task.cancel()
            else:
                self._complete(number, None, None)
        if self._retry is not None:
            self._retry.cancel()
            self._retry = None
        if self._queue:
            self._schedule_flush()

    def lost(self, peer: str) -> None:
        """Retry the one-way requests to a peer after its connection was lost."""
        for number, flight in list(self._flights.items()):
            if flight.leader == peer and flight.task is None:
                self._complete(number, None, Unreachable(f"the link to {peer} was lost"))

    def answered(self, source: str, raw: bytes) -> Submitted | None:
        """Handle a Submitted. Return it instead if it belongs to a read index request."""
        try:
            answer = _decode(raw)
        except UNDECODABLE as malformed:
            log.warning("malformed write response dropped", source=source, error=str(malformed))
            return None
        if answer.number < 0:
            return answer
        flight = self._flights.get(answer.number)
        if flight is not None and flight.leader == source and flight.task is None:
            error = None if answer.fault is None else from_fault(answer.fault)
            self._complete(answer.number, answer if error is None else None, error)
        return None

    async def close(self) -> None:
        """Fail all pending writes and stop."""
        self._is_closed = True
        for write in self._open.close():
            self._give_up(write, "the node is stopping", Closed)
        self._queue.clear()
        if self._retry is not None:
            self._retry.cancel()
        self._timeouts.close()
        tasks: list[asyncio.Future[Any]] = [each.task for each in self._flights.values() if each.task is not None]
        if self._finding is not None:
            tasks.append(self._finding)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    # Sending.

    def _schedule_flush(self) -> None:
        if not self._is_due and self._retry is None:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._is_due = False
        self._is_batching = len(self._queue) > 1
        while self._queue and not self._is_closed and (not self._flights or self._is_batch_ready()):
            leader = self._leader()
            if leader is None or self._client is None:
                self._find()
                return
            pending = self._take(self._client)
            if not pending:
                return
            self._send_batch(leader, pending)

    def _is_batch_ready(self) -> bool:
        """Return whether enough writes are queued to send a batch while others are in flight."""
        return len(self._flights) < MAX_IN_FLIGHT and len(self._queue) >= self._batch_size * MIN_BATCH_FILL

    @property
    def _batch_size(self) -> int:
        """Return the batch size: a fraction of all writers, counting those just answered, who will likely return."""
        return min(BATCH, max(MIN_BATCH, -(-max(len(self._open.items), self._recent_pending) // PARTS)))

    def _take(self, client: WriteSession) -> list[PendingEntry]:
        """Dequeue the next batch and assign its sequence numbers."""
        queue, size, count = self._queue, 0, 0
        acknowledged = client.acknowledged
        if len(queue) == 1:  # fast path, equivalent to the loop below
            write = queue[0]
            if write.client is None and client.sequence - acknowledged < WINDOW and not write.future.done():
                queue.clear()
                client.assign_sequence(write)
                return [single_entry(self._commands, write, acknowledged)]
        limit = self._batch_size
        pending: list[PendingEntry] = []
        while queue and count < limit and size < BATCH_BYTES:
            if writes := client.take_packable(queue, min(limit - count, WINDOW - client.sequence + acknowledged)):
                pending.append(packed_entry(self._commands, writes, acknowledged))
                count += len(writes)
                size += len(pending[-1].entry)
                continue
            write = queue[0]
            if write.future.done():  # expired or cancelled
                queue.popleft()
                self.failed += write.future.cancelled()
                self._forget(write)
                continue
            # An in-doubt write keeps its session, even an expired one; a new session could apply it twice.
            is_new = write.client is None or (write.client is not client and not write.in_doubt)
            if is_new:
                if client.sequence - acknowledged >= WINDOW:
                    break
                client.assign_sequence(write)
            queue.popleft()
            pending.append(single_entry(self._commands, write, acknowledged))
            count += 1
            size += write.size
        return pending

    def _send_batch(self, leader: str, pending: Sequence[PendingEntry]) -> None:
        self._number = number = self._number + 1
        entries = []
        for item in pending:
            entries.append(item.entry)
            for write in item.writes:
                write.is_in_flight = True
        deadline = asyncio.get_running_loop().time() + attempt_s(entries)
        flight = self._flights[number] = InFlightBatch(leader, pending, deadline)
        around = last_opened_span()
        if (
            leader != self._me
            and (around is None or around.ended)
            and self._send(leader, SUBMIT, _encode(Submit(number, entries)))
        ):
            self._timeouts.add(flight)
            return
        flight.task = asyncio.ensure_future(self._request(leader, entries))
        flight.task.add_done_callback(lambda task: self._on_request_done(number, task))

    async def _request(self, leader: str, entries: list[bytes]) -> Proposed:
        return await (self._propose(entries) if leader == self._me else self.request_leader(leader, entries))

    # Responses.

    def _on_request_done(self, number: int, task: asyncio.Future[Proposed]) -> None:
        if task.cancelled():
            self._complete(number, None, None)
        elif (error := task.exception()) is not None:
            self._complete(number, None, error)
        else:
            self._complete(number, task.result(), None)

    def _unanswered(self, flight: InFlightBatch) -> None:
        for number, each in list(self._flights.items()):
            if each is flight:
                self._complete(number, None, MeshTimeout(f"no answer from {flight.leader}"))

    def _complete(self, number: int, answer: Proposed | Submitted | None, error: BaseException | None) -> None:
        """Complete a request with a response, an error, or neither if it was cancelled."""
        flight = self._flights.pop(number)
        self._timeouts.items.pop(flight, None)
        self._recent_pending = len(self._open.items)
        if answer is not None and self._all_answered(flight, answer):
            self._backoff_s = 0.0
            if self._queue:
                self._schedule_flush()
            return
        for write in flight:
            write.is_in_flight = False
        if isinstance(error, (Overloaded, TooLarge, InvalidInput)):
            self._refuse(flight, error)
            return
        if answer is None:
            log.debug("write request failed", leader=flight.leader, error=str(error))
        retries = [
            write
            for write, index, outcome in self._outcomes(flight, answer)
            if self._needs_retry(write, index, outcome)
        ]
        if not retries:
            self._backoff_s = 0.0
            if self._queue:
                self._schedule_flush()
            return
        self._queue.extendleft(reversed(retries))
        if answer is None and error is None:  # the leader changed, so skip the backoff
            self._backoff_s = 0.0
            self._schedule_flush()
        else:
            self._schedule_retry()

    def _outcomes(
        self, flight: InFlightBatch, answer: Proposed | Submitted | None
    ) -> list[tuple[PendingWrite, int, CommandOutcome]]:
        """Return the log index and outcome of each write after an attempt."""
        if answer is None:
            return [(write, 0, UNKNOWN) for write in flight]
        if len(answer.outcomes) != len(flight.pending):
            if answer.leader != flight.leader:
                self._on_leader(answer.leader)
            return [(write, 0, LOST) for write in flight]
        found: list[tuple[PendingWrite, int, CommandOutcome]] = []
        for index, (item, outcome) in enumerate(zip(flight.pending, answer.outcomes, strict=True), answer.first_index):
            try:
                outcomes = outcomes_of(self._commands, item, outcome)
            except UNDECODABLE as malformed:
                log.warning("malformed write response dropped", source=flight.leader, error=str(malformed))
                outcomes = [UNKNOWN] * len(item.writes)
            found += [(write, index, single) for write, single in zip(item.writes, outcomes, strict=True)]
        return found

    def _all_answered(self, flight: InFlightBatch, answer: Proposed | Submitted) -> bool:
        """Fast path: resolve the writes if all have results. Otherwise do nothing and return False."""
        outcomes, pending = answer.outcomes, flight.pending
        if len(outcomes) != len(pending) or set(map(type, outcomes)) != _ANSWERS:
            return False
        every: list[list[T] | None] = []
        try:
            for item, outcome in zip(pending, outcomes, strict=True):
                results = self._commands.results(outcome) if len(item.writes) > 1 else None  # type: ignore[arg-type]  # checked above
                if results is not None and len(results) != len(item.writes):
                    return False
                every.append(results)
        except UNDECODABLE:
            return False
        drop = self._open.items.pop
        for number, (item, results) in enumerate(zip(pending, every, strict=True)):
            if results is not None:
                self._commands.settled(answer.first_index + number, results)
            for position, write in enumerate(item.writes):
                drop(write, None)
                future, client = write.future, write.client
                if client is not None:
                    client.outstanding.pop(write.sequence, None)
                if future.done():  # cancelled or expired
                    self.failed += future.cancelled()
                elif results is not None:
                    future.set_result(results[position])
                else:
                    self._commands.settle(future, answer.first_index + number, outcomes[number])  # type: ignore[arg-type]
        if len(pending) == 1 and len(pending[0].writes) <= MIN_BATCH:
            # Resume callers first, so that their next writes overlap with the local apply.
            asyncio.get_running_loop().call_soon(self._apply_locally, answer.first_index, [pending[0].entry])
        else:
            self._applied(answer.first_index, [item.entry for item in pending])
        return True

    def _apply_locally(self, first_index: int, entries: list[bytes]) -> None:
        if self._is_due:  # let the scheduled flush run first
            asyncio.get_running_loop().call_soon(self._applied, first_index, entries)
        else:
            self._applied(first_index, entries)

    def _needs_retry(self, write: PendingWrite, index: int, outcome: CommandOutcome) -> bool:
        """Process the outcome of one attempt and return whether to retry."""
        if write.future.done():
            self.failed += write.future.cancelled()
            self._forget(write)
            return False
        if isinstance(outcome, bytes):
            self._commands.settle(write.future, index, outcome)
            self._forget(write)
            return False
        if outcome == UNKNOWN:
            write.in_doubt = True
            return True
        if outcome == LOST:
            return True
        if outcome == UNACKNOWLEDGED:
            write.entry = b""  # re-encode with the current acknowledgment
            return True
        if outcome == EXPIRED:
            # The idle session was evicted.
            if self._client is write.client:
                self._client = None
            if not write.in_doubt:
                return True
        self._forget(write)
        if outcome == MALFORMED:
            self._fail(
                write.future, MeshError("the mesh can't read this write: run the same version of meshnode on all nodes")
            )
        else:
            self._fail(write.future, OutcomeUnknown("the client session was dropped; read before writing again"))
        return False

    def _refuse(self, writes: Iterable[PendingWrite], error: MeshError) -> None:
        """Fail rejected writes, but retry those for which an earlier attempt may have succeeded."""
        retries = []
        for write in writes:
            if write.in_doubt and not write.future.done():
                retries.append(write)
                continue
            self._forget(write)
            if not write.future.done():
                self._fail(write.future, type(error)(str(error), retry_after_s=error.retry_after_s))
        self._queue.extendleft(reversed(retries))
        if self._queue:
            self._schedule_retry()

    def _schedule_retry(self) -> None:
        self._backoff_s = backoff_delay(self._backoff_s, PAUSE_MAX_S, minimum=PAUSE_S)
        if self._retry is None and not self._is_closed:
            self._retry = asyncio.get_running_loop().call_later(self._backoff_s, self._try_again)

    def _try_again(self) -> None:
        self._retry = None
        self._flush()

    def _expire(self, write: PendingWrite) -> None:
        self._give_up(write, self.outage() or "no answer from a leader in time", NoLeader)

    def _give_up(self, write: PendingWrite, why: str, sure: type[MeshError]) -> None:
        self._forget(write)
        if write.future.done():
            return
        if write.in_doubt or write.is_in_flight:
            self._fail(write.future, OutcomeUnknown(f"{why}; it may have been written: read before writing again"))
        else:
            self._fail(write.future, sure(f"{why}; nothing was written, retry", retry_after_s=0.5))

    def _fail(self, future: asyncio.Future[T], error: MeshError) -> None:
        self.failed += 1
        future.set_exception(error)

    def _forget(self, write: PendingWrite) -> None:
        self._open.drop(write)
        if write.client is not None:
            write.client.outstanding.pop(write.sequence, None)

    # Leader discovery and session setup.

    def _find(self) -> None:
        if self._finding is None and not self._is_closed:
            self._finding = asyncio.get_running_loop().create_task(self._prepare())
            self._finding.add_done_callback(self._prepared)

    def _prepared(self, task: asyncio.Task[None]) -> None:
        self._finding = None
        if not task.cancelled():
            task.result()
        if self._queue and self._open.items:  # a queue of only expired writes would loop forever
            self._schedule_flush()

    async def _prepare(self) -> None:
        """Wait until there is a leader and a client session, or no write is pending."""
        pause = PAUSE_S
        while self._open.items:
            if self._leader() is None:
                await self._find_leader()
            leader = self._leader()
            if leader is not None and (self._client is not None or await self._opened(leader)):
                return
            await asyncio.sleep(pause)
            pause = backoff_delay(pause, PAUSE_MAX_S)

    async def _opened(self, leader: str) -> bool:
        # Safe to retry: at worst it leaves an idle session behind.
        try:
            async with asyncio.timeout(TRY_S):
                answer = await self._request(leader, [clients.encode(clients.Open())])
        except MeshError, TimeoutError:
            return False
        if not answer.outcomes:
            self._on_leader(answer.leader)
            return False
        session = answer.outcomes[0]
        if not isinstance(session, int) or session <= 0:
            return False
        self._client = WriteSession(session)
        return True
