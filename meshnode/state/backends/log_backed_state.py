"""Implements `meshnode.mesh.State` as a local copy of an externally stored log.

    write     appends an entry in a client session, so retries apply once; the local machine computes the result
    read      a linearizable read fetches and applies new entries; concurrent reads share one request
    follow    waits for new entries, and polls periodically to detect data loss in the backend

If the backend does not recognize this copy's log position:

    empty, missing its tail, or reinitialized   this copy restores it; nothing seen here is lost
    compacted past this position                the copy loads the snapshot; watches report the gap
    diverged                                    acknowledged changes are lost. This is logged, watches get the current
                                                values, and versions continue above all those seen here
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from time import monotonic
from typing import Any, cast

from channels.rng import chance
from consensus.errors import ConsensusError
from consensus.machines import formats
from consensus.machines.composite import Change, Command, Machine, Result, encode_advance
from consensus.machines.values import RefusedByRule, Value
from consensus.machines.variables import Change as VariableChange
from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger
from meshnode.core.runtime.task_supervisor import Supervisor
from meshnode.core.state_freshness import Freshness
from meshnode.core.tracing import SpanRecorder, within
from meshnode.errors import Closed, ConfigError, InvalidInput, MeshError, NoLeader, OutcomeUnknown
from meshnode.mesh import Consistency, Member, Mesh
from meshnode.state.backends.log_protocol import (
    BackendSnapshot,
    BackendUnavailable,
    Entry,
    Log,
    LogDiverged,
    LogPage,
    LogPosition,
    mark_after,
)
from meshnode.state.backends.memory import MemoryLog
from meshnode.state.replication.commands import MachineCommandCodec, refusal_error
from meshnode.state.replication.listeners import ChangeListeners, Listener
from meshnode.state.replication.messages import Outcome, Proposed
from meshnode.state.replication.proposal_outcomes import to_outcome
from meshnode.state.replication.write_submission import WriteSubmitter

log = get_logger("meshnode.state_log")


SNAPSHOT_EVERY = 5_000  # take a snapshot after this many entries
SNAPSHOT_BYTES = 8 << 20  # or after this many bytes, but at least the size of the last snapshot
SNAPSHOT_RETRY_S = 30.0
POSITION_HISTORY = 20_000  # positions remembered, to detect a backend that lost its newest entries
BACKOFF_S, BACKOFF_MAX_S = 0.05, 3.0
TIME_EVERY_S = 1.0  # log clock interval while a session is active
MAX_TIME_STEP_S = 2.0  # or a member that was paused would expire sessions that have been renewed since
OWN_S = 0.005  # delay before listening again after a local write, whose response has all new entries
_HERE = "here"


class _SingleNodeMesh:
    """A stand-in mesh for a `WriteSubmitter` that is its own leader."""

    me = Member(name=_HERE, node_id=_HERE, state="alive", address="")


class _Outdated(Exception):
    """Raised for writes that were made against a log history that this copy has since discarded."""


class LogState:
    """Shared state backed by a log. `home` is the log's id, empty until connected; `trouble` is the current error."""

    log_time_lag_s = MAX_TIME_STEP_S

    def __init__(self, backend: Log) -> None:
        self.machine = Machine()
        self.written_index = self.written_version = 0
        self.home = ""
        self.trouble: MeshError | None = None
        self.spans: SpanRecorder | None = None
        self.freshness = Freshness(self.follow, lambda: None if self.trouble is None else str(self.trouble))
        self._log = backend
        if isinstance(backend, MemoryLog):  # any other log may be shared with 0.9.0, which applies it in format 2
            self.machine.format = formats.NEWEST
        self._at = LogPosition(0, "")
        self._past: deque[LogPosition] = deque(maxlen=POSITION_HISTORY)
        self._bytes = self._snapshot_bytes = 0
        self._listeners = ChangeListeners(self.machine)
        self._own = MachineCommandCodec(self._on_wrote)
        self._epoch = 0  # incremented when the history diverges
        self._submission = self._begin_submission()
        self._request_lock = asyncio.Lock()
        self._reading: asyncio.Task[bool] | None = None  # not sent yet, so others may join it
        self._reads: set[asyncio.Task[bool]] = set()
        self._snapshot_task: asyncio.Task[None] | None = None
        self._backoff_s = self._not_before = 0.0
        self._clock: tuple[int, float] | None = None  # log time, and local time when it was seen
        self._supervisor = Supervisor(lambda name, error: log.error("task failed", task=name, error=repr(error)))
        self._is_following = self._is_closed = False

    @property
    def name(self) -> str:
        """The backend's display name."""
        return self._log.name

    def follow(self) -> None:
        """Start keeping the local copy up to date."""
        if not self._is_following and not self._is_closed:
            self._is_following = True
            self.freshness.start_grace_period()
            self._supervisor.start("state backend follower", self._follow)
            self._supervisor.start("state backend clock", self._keep_time)

    async def synced(self, timeout_s: float = 10.0) -> None:
        """Wait for the first sync. Raises NoLeader, or ConfigError if the backend is unusable."""
        self.follow()
        if not self.freshness.is_synced:
            await self.barrier("linearizable", timeout_s)

    async def barrier(self, consistency: Consistency, timeout_s: float = 10.0) -> None:
        """Wait until a local read satisfies `consistency`. Raises NoLeader or ConfigError."""
        if consistency in ("cached", "stale"):
            return
        self.follow()
        try:
            async with asyncio.timeout(timeout_s):
                while not await asyncio.shield(self._next_read()):
                    pass
        except TimeoutError:
            raise self.reason("retry, or read with consistency='stale'") from None

    async def reach(self, index: int, timeout_s: float = 10.0) -> None:
        """Wait until the entry at `index` is applied locally."""
        if self.machine.index < index:
            await self.barrier("linearizable", timeout_s)

    def check(self, command: Command) -> None:
        """Raise InvalidInput if the current state would reject the command."""
        if formats.needed_by(command) > self.machine.format:
            raise InvalidInput(f"{self.name} cannot store a dict or list variable; store its JSON in a str variable")
        try:
            self.machine.check(command)
        except RefusedByRule as error:
            raise refusal_error(error.refusal) from None

    async def propose(self, command: Command, timeout_s: float = 10.0) -> Result:
        """Apply a command once. Raises InvalidInput, NoLeader (not applied), OutcomeUnknown, Overloaded."""
        self.follow()
        with within(self.spans, "propose"):
            while True:
                submission, began = self._submission, monotonic()
                try:
                    return await submission.submit(command, timeout_s)
                except NoLeader:
                    raise self.reason("nothing was written, retry") from None
                except Closed:  # definitely not written
                    if submission is self._submission:
                        raise
                except OutcomeUnknown:
                    if submission is self._submission:
                        raise
                    raise OutcomeUnknown(f"{self.name} lost changes; read before writing again") from None
                timeout_s -= monotonic() - began

    def listen(self, listener: Listener) -> Callable[[], None]:
        """Call `listener(changes)` for all future changes, in order. Return an unsubscribe function."""
        self.follow()
        return self._listeners.add(listener)

    async def close(self) -> None:
        """Stop submitting writes and receiving updates, and close the backend."""
        self._is_closed = True
        await self._submission.close()
        await self._supervisor.close()
        for read in self._reads:
            read.cancel()
        if self._reads:
            await asyncio.wait(self._reads)
        await self._log.close()

    # Backend requests, serialized so that this copy has a single position.

    def _next_read(self) -> asyncio.Task[bool]:
        """Return the task of the next backend read that has not been sent yet.

        The task returns whether the read succeeded, and raises non-retryable errors.
        """
        if self._reading is None:
            self._reading = asyncio.get_running_loop().create_task(self._read())
            self._reads.add(self._reading)
            self._reading.add_done_callback(self._was_read)
        return self._reading

    def _was_read(self, task: asyncio.Task[bool]) -> None:
        self._reads.discard(task)
        if not task.cancelled():
            task.exception()  # mark as retrieved, as there may be no waiter

    async def _read(self) -> bool:
        async with self._request_lock:
            self._reading = None  # later readers need a new request
            try:
                await self._exchange(())
            except BackendUnavailable:
                return False
            return True

    async def _propose(self, epoch: int, entries: list[bytes]) -> Proposed:
        """Append and apply entries and return their outcomes, as a leader would."""
        if self.trouble is not None and monotonic() < self._not_before:
            return Proposed([], _HERE)  # not attempted, so a timeout can report that nothing was written
        async with self._request_lock:
            try:
                page, outcomes = await self._exchange(entries, epoch)
            except BackendUnavailable as error:
                if error.is_sure:
                    return Proposed([], _HERE)
                raise MeshError(str(error)) from None
            except ConfigError, _Outdated:
                return Proposed([], _HERE)
            is_long = self._at.index - page.kept >= SNAPSHOT_EVERY or self._bytes > max(
                SNAPSHOT_BYTES, self._snapshot_bytes
            )
            if is_long and (self._snapshot_task is None or self._snapshot_task.done()):
                self._snapshot_task = self._supervisor.start("state backend snapshot", self._save_snapshot)
            return Proposed(
                [outcomes[page.first_own + offset] for offset in range(len(entries))], _HERE, page.first_own
            )

    async def _exchange(self, entries: Sequence[bytes], epoch: int | None = None) -> tuple[LogPage, dict[int, Outcome]]:
        """Append entries and apply all new ones. Raises BackendUnavailable or MeshError, after which requests back
        off.
        """
        if self.trouble is not None:
            await asyncio.sleep(self._not_before - monotonic())
        is_sure = True
        try:
            while True:
                if epoch not in (None, self._epoch):
                    raise _Outdated
                try:
                    page = await self._log.exchange(self._at, entries)
                    break
                except LogDiverged:
                    await self._reconcile()
            is_sure = not entries
            outcomes = self._take(page.entries)
            while self._at.index < page.newest:
                outcomes |= self._take((await self._more()).entries)
        except LogDiverged:
            raise self._record_failure(BackendUnavailable("its history has diverged", is_sure=is_sure)) from None
        except BackendUnavailable as error:
            raise self._record_failure(BackendUnavailable(str(error), is_sure=is_sure and error.is_sure)) from None
        except MeshError as error:
            self._record_failure(error)
            raise
        if self.trouble is not None:
            log.info("state backend is reachable again", home=self.name)
            self.trouble, self._backoff_s, self._clock = None, 0.0, None
        self.freshness.mark_synced()
        self._note_time()
        return page, outcomes

    async def _more(self) -> LogPage:
        page = await self._log.exchange(self._at, ())
        if not page.entries and page.newest > self._at.index:
            raise self._missing_entries_error()
        return page

    def _missing_entries_error(self) -> ConfigError:
        return ConfigError(
            f"{self.name} is missing part of the variables' log; disable eviction (maxmemory-policy noeviction)"
        )

    def _record_failure(self, error: BackendUnavailable | MeshError) -> BackendUnavailable | MeshError:
        before = self.trouble
        self.trouble = error if isinstance(error, MeshError) else NoLeader(f"{self.name}: {error}")
        if before is None:
            log.warning("state backend is unreachable; retrying", error=str(self.trouble))
        self._backoff_s = backoff_delay(self._backoff_s, BACKOFF_MAX_S, minimum=BACKOFF_S)
        self._not_before = monotonic() + self._backoff_s * chance.uniform(0.5, 1.0)
        return error

    def reason(self, then: str) -> MeshError:
        """Build the error for a timed-out operation, ending with the given advice."""
        last_error = self.trouble
        if last_error is None:
            return NoLeader(f"{self.name} did not answer in time; {then}")
        return last_error if isinstance(last_error, ConfigError) else type(last_error)(f"{last_error}; {then}")

    # Applying entries.

    def _take(self, entries: Sequence[Entry]) -> dict[int, Outcome]:
        """Apply entries, notify listeners and return the outcomes by index."""
        outcomes, changes = self._apply(entries)
        if changes:
            self._listeners.notify(changes)
        return outcomes

    def _apply(self, entries: Sequence[Entry]) -> tuple[dict[int, Outcome], list[Change]]:
        mark, outcomes, every = self._at.mark, dict[int, Outcome](), list[Change]()
        for stretch in _consecutive_runs(entries):
            for entry in stretch:
                mark = mark_after(mark, entry.data)
                if mark != entry.at.mark:
                    raise self._missing_entries_error()
                self._bytes += len(entry.data)
            answers, changes = self.machine.apply_all(stretch[0].at.index, [entry.data for entry in stretch])
            every += changes
            for entry, answer in zip(stretch, answers, strict=True):
                outcomes[entry.at.index] = to_outcome(answer)
                self._past.append(entry.at)
            self._at = self._past[-1]
        return outcomes, every

    def _on_wrote(self, index: int, version: int) -> None:
        self.written_index = max(self.written_index, index)
        self.written_version = max(self.written_version, version)

    # Reconciling when the backend does not recognize this copy's position.

    async def _reconcile(self) -> None:
        stored, mine = await self._log.load(), self._at
        if stored is None and not self.home:
            home = secrets.token_hex(6)
            begun = BackendSnapshot(home, LogPosition(0, home), LogPosition(0, home), b"".join(self.machine.snapshot()))
            await self._log.begin(None, begun)  # the next request detects a lost race
        elif not self.home or (stored is not None and stored.home == self.home and stored.at.index > mine.index):
            assert stored is not None, "an empty backend must have been initialized by now"
            self._restore(stored)
            self._listeners.notify([])
        elif stored is None or stored.newest in self._past or await self._is_reinitialized(stored):
            lost = "all variables" if stored is None or stored.home != self.home else "its newest changes"
            own = BackendSnapshot(self.home, mine, mine, b"".join(self.machine.snapshot()))
            if await self._log.begin(None if stored is None else stored.newest, own):
                log.warning(f"state backend had lost {lost}; restored from the local copy", home=self.name)
        else:
            await self._adopt_history(stored)

    async def _is_reinitialized(self, stored: BackendSnapshot) -> bool:
        """Return whether the backend was only reinitialized, with the same declarations and no writes."""
        if stored.at.index > 0:
            return False
        there = LogState(self._log)
        there._restore(stored)
        while there._at.index < stored.newest.index:
            there._apply((await there._more()).entries)
        known = self.machine.variables
        return all(
            len(one.history) == 1 and (own := known.get(one.declaration.name)) and own.declaration == one.declaration
            for one in there.machine.variables
        )

    def _restore(self, stored: BackendSnapshot) -> None:
        try:
            self.machine.restore([stored.snapshot])
        except ConsensusError as error:
            raise ConfigError(f"{self.name}: {error}") from None
        self.home, self._at = stored.home, stored.at
        self._bytes, self._snapshot_bytes = 0, len(stored.snapshot)
        self._past.append(stored.at)

    async def _adopt_history(self, stored: BackendSnapshot) -> None:
        """Adopt a diverged history that lacks changes this copy has seen."""
        before, seen = _values(self.machine), max(self.machine.version, self.written_version)
        self._restore(stored)
        newest = stored.newest.index
        while self._at.index < newest:
            page = await self._more()
            self._apply(page.entries)
            newest = page.newest
        changes = _differences(before, self.machine, seen)
        # Future versions must exceed all those already reported here.
        page = await self._log.exchange(self._at, [encode_advance(self.machine.log_ms)], above=seen + len(changes))
        self._apply(page.entries)
        self._epoch += 1
        former, self._submission = self._submission, self._begin_submission()
        self._supervisor.start("former writes", former.close)
        self.written_index = 0
        log.error(
            "state backend lost acknowledged changes; adopting its current state",
            home=self.name,
            variables=sorted({change.name for change in changes}),
        )
        self._listeners.notify(list[Change](changes))

    def _begin_submission(self) -> WriteSubmitter[Command, Result]:
        return WriteSubmitter(
            cast("Mesh", _SingleNodeMesh()),
            self._own,
            leader=lambda: _HERE,
            look=_nothing,
            on_leader_hint=lambda _: None,
            propose=partial(self._propose, self._epoch),
            send_one_way=lambda *_: False,
            applied=lambda _, __: None,
        )

    # Background tasks.

    async def _follow(self) -> None:
        while True:
            seen = 0
            try:
                seen = await self._log.wait(self._at.index) if self.home and self.trouble is None else 0
            except (BackendUnavailable, MeshError) as error:
                self._record_failure(error)
            if 0 < seen <= self._at.index:
                await asyncio.sleep(OWN_S)  # a local write, whose response had all new entries
            else:
                with contextlib.suppress(MeshError):  # recorded in `trouble`; the next request backs off
                    await asyncio.shield(self._next_read())

    async def _save_snapshot(self) -> None:
        """Save a snapshot that replaces the entries applied so far."""
        at, chunks = self._at, self.machine.snapshot()
        snapshot = await asyncio.to_thread(b"".join, chunks)
        self._bytes, self._snapshot_bytes = 0, len(snapshot)
        try:
            async with self._request_lock:
                await self._log.keep(at, snapshot)
        except (BackendUnavailable, MeshError) as error:
            log.warning("cannot save a snapshot to the state backend; will retry", home=self.name, error=str(error))
            await asyncio.sleep(SNAPSHOT_RETRY_S)  # blocks further attempts meanwhile

    def _note_time(self) -> None:
        """Track the log clock, which advances only while a session is active and the backend is reachable."""
        if not len(self.machine.sessions):
            self._clock = None
        elif self._clock is None or self._clock[0] != self.machine.log_ms:
            self._clock = (self.machine.log_ms, monotonic())

    async def _keep_time(self) -> None:
        while True:
            await asyncio.sleep(TIME_EVERY_S * chance.uniform(0.2, 0.7))
            if self._clock is None or self.trouble is not None or monotonic() - self._clock[1] < TIME_EVERY_S:
                continue
            log_ms, seen_at = self._clock
            try:
                async with self._request_lock:
                    step_s = min(monotonic() - seen_at, MAX_TIME_STEP_S)
                    await self._exchange([encode_advance(log_ms + int(step_s * 1000))])
            except BackendUnavailable, MeshError:
                self._clock = None


async def _nothing() -> None:
    pass


def _consecutive_runs(entries: Iterable[Entry]) -> list[list[Entry]]:
    """Group entries into runs of consecutive indexes."""
    found: list[list[Entry]] = []
    for entry in entries:
        if found and found[-1][-1].at.index + 1 == entry.at.index:
            found[-1].append(entry)
        else:
            found.append([entry])
    return found


def _values(machine: Machine) -> dict[str, Value]:
    return {variable.declaration.name: variable.value for variable in machine.variables}


def _differences(before: dict[str, Value], machine: Machine, seen: int) -> list[VariableChange]:
    """Return the changes from `before` to the current state, with versions above `seen`."""
    now: dict[str, Any] = _values(machine)
    changed = [(name, "removed", value) for name, value in before.items() if name not in now]
    changed += [
        (name, "set" if name in before else "registered", value)
        for name, value in now.items()
        if name not in before or before[name] != value
    ]
    return [
        VariableChange(name, what, value, version, 0, {"reason": "the state backend lost changes"})  # type: ignore[arg-type]
        for version, (name, what, value) in enumerate(changed, seen + 1)
    ]
