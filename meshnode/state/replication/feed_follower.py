"""Keeps a node without a log up to date from a replica's change feed.

The log index is the cursor, so a follower can resume from any replica. Under CPU overload every replica stalls at
times, and mass reconnection would make that worse. A silent stream is therefore hedged, not dropped: a second one is
opened, the first to deliver wins, and its delay is added to the next silence timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from channels.rng import chance
from consensus.machines import formats
from consensus.machines.composite import Change, Machine
from consensus.raft.lineage import Lineage
from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger
from meshnode.errors import MeshError, Unreachable
from meshnode.mesh import Mesh
from meshnode.state.replication.change_feed import BEAT_S, OWN_PAUSE_S
from meshnode.state.replication.messages import CommandRun, FeedPart, Follow, FollowerPosition, Replicas

log = get_logger("meshnode.change_feed")

MAX_LOCAL_ENTRIES = 2_000  # local entries buffered until their predecessors arrive
MAX_LOCAL_BYTES = 8 << 20  # size limit of that buffer; an entry may hold many writes
SILENCE_S = 3.0  # silence before another source is tried
OVERDUE_S = 1.2 * BEAT_S  # the same while a reader is waiting for the only stream
MAX_STREAMS = 3  # concurrent streams; beyond this the oldest is dropped
AGAIN_S = 0.02  # initial backoff between attempts
AGAIN_MAX_S = 10.0
URGENT_BACKOFF_S = 2.0  # maximum backoff while a reader is waiting
LATE_S = 9.0  # maximum extension of the silence timeout
LATE_FOR_S = 60.0  # time for that extension to decay to zero
LEADERLESS_S = 2.0  # longer than an election, so the source is probably partitioned
DAY_S = 24 * 3600.0

_encode = msgspec.msgpack.Encoder().encode


class _Stream:
    """A stream from one source. `number` identifies it; `last_contact_at` is the time of its last activity."""

    __slots__ = ("last_contact_at", "number", "source", "task")

    def __init__(self, source: str, now: float) -> None:
        self.source = source
        self.number = chance.getrandbits(48)  # unique across restarts
        self.last_contact_at = now
        self.task: asyncio.Task[None]


class FeedFollower:
    """Keeps a state machine up to date from any replica's feed.

    sources(): candidate nodes, best first. is_needed(): False while this node is a replica. applied, restored: as for
    `Replica`. on_leader_hint(leader): the source reported its leader. lost(source): the source failed.
    send_one_way(source, bytes): send a `FollowerPosition`.
    caught_up(): the machine now holds all of a source's known state.
    on_replicas(replicas): the source reported its configuration.
    check(source, lineage, index, has_leader): raises MeshError if the machine must not follow that source.
    """

    def __init__(
        self,
        mesh: Mesh,
        machine: Machine,
        *,
        sources: Callable[[], Awaitable[list[str]]],
        is_needed: Callable[[], bool],
        applied: Callable[[int, list[CommandRun], list[Change]], None],
        restored: Callable[[int], None],
        on_leader_hint: Callable[[str], None],
        lost: Callable[[str], None],
        send_one_way: Callable[[str, bytes], object],
        caught_up: Callable[[], None] = lambda: None,
        on_replicas: Callable[[Replicas], None] = lambda _: None,
        check: Callable[[str, Lineage, int, bool], None] = lambda *_: None,
    ) -> None:
        self._check = check
        self._on_replicas = on_replicas
        self._caught_up = caught_up
        self._mesh = mesh
        self._lost = lost
        self._machine = machine
        self._sources = sources
        self._is_needed = is_needed
        self._applied = applied
        self._restored = restored
        self._on_leader = on_leader_hint
        self._send = send_one_way
        self._wakeup = asyncio.Event()
        self._streams: list[_Stream] = []  # oldest first
        self._tries = 0  # attempts since the last working source
        self._attempted_at = -math.inf
        self._retry_at = -math.inf  # earliest time of the next attempt
        self._quiet_since = -math.inf  # time of the last message or attempt
        self._late_s = 0.0  # how far a source exceeded the silence timeout before recovering
        self._late_at = -math.inf
        self._source = ""
        self._number = 0
        self._reported_at = -math.inf
        self._awaited = 0  # the highest index that it was asked to send without delay
        self._reader_index = 0  # the highest index that a reader has waited for
        self._applied_index = 0  # unlike the machine's index, it counts entries without a command
        # Committed local entries by index, waiting for earlier entries to arrive.
        self._own: dict[int, list[bytes]] = {}
        self._own_kept = self._own_bytes = 0
        self._clock: Callable[[], float] = lambda: 0.0  # replaced by the loop's clock in `run`
        self._led_at = 0.0

    @property
    def is_cut_off(self) -> bool:
        """Whether the feed has lacked a source with a leader for longer than a failover takes."""
        return self._clock() - self._led_at > SILENCE_S + LEADERLESS_S

    def wrote(self, first_index: int, entries: list[bytes]) -> None:
        """Apply this node's committed writes without waiting for the feed to deliver them."""
        has_room = self._own_kept < MAX_LOCAL_ENTRIES and self._own_bytes < MAX_LOCAL_BYTES
        if first_index > self._machine.index and first_index not in self._own and has_room:
            self._own[first_index] = entries
            self._own_kept += len(entries)
            self._own_bytes += sum(map(len, entries))
        if self._apply_own() and self._source:
            now = asyncio.get_running_loop().time()
            if now >= self._reported_at + OWN_PAUSE_S / 2:
                self._reported_at = now
                self._send(self._source, _encode(FollowerPosition(self._number, self._machine.index)))

    def expect(self, index: int) -> None:
        """Get the entry at `index` without a batching delay, or from another source, because a reader is waiting."""
        self._reader_index = max(self._reader_index, index)
        self._wakeup.set()
        if self._source and index > self._awaited:
            self._awaited = index
            self._send(self._source, _encode(FollowerPosition(self._number, self._machine.index, index)))

    def _apply_own(self) -> bool:
        """Apply buffered local entries that are next in order. Return whether there were any."""
        machine, applied = self._machine, False
        while self._own:
            first_index = min(self._own)
            if first_index > machine.index + 1:
                break
            entries = self._own.pop(first_index)
            self._own_kept -= len(entries)
            self._own_bytes -= sum(map(len, entries))
            if first_index == machine.index + 1:
                changes = machine.apply_all(first_index, entries)[1]
                self._applied(machine.index, [(first_index, entries)], changes)
                applied = True
        return applied

    async def run(self) -> None:
        """Follow until cancelled."""
        clock = self._clock = asyncio.get_running_loop().time
        self._led_at = clock()
        try:
            while True:
                self._wakeup.clear()
                if ended := [stream for stream in self._streams if stream.task.done()]:
                    self._close_streams(ended)
                    self._quiet_since = -math.inf
                silent_at = self._quiet_since + self._silence_s() if self._streams else -math.inf
                if not self._is_needed():
                    self._close_streams(self._streams)
                    self._led_at = clock()
                    await asyncio.sleep(BEAT_S)
                elif (left_s := max(silent_at, self._retry_at) - clock()) > 0:
                    await self._wait(left_s)
                else:
                    sources = await self._sources()
                    # After a long silence the source may have restarted, which only a new stream would show.
                    recent = clock() - SILENCE_S - LATE_S
                    connected = {stream.source for stream in self._streams if stream.last_contact_at > recent}
                    if nearest := next((source for source in sources if source not in connected), None):
                        self._open_stream(nearest)
                    else:
                        self._back_off(BEAT_S)  # checking for new sources is cheap
        finally:
            self._close_streams(self._streams)

    async def _wait(self, seconds: float) -> None:
        """Wait until a stream ends or the timeout expires."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wakeup.wait()

    def _silence_s(self) -> float:
        """Return the current silence timeout, after which another source is tried."""
        is_awaited = self._reader_index > max(self._applied_index, self._machine.index) and len(self._streams) == 1
        return (OVERDUE_S if is_awaited else SILENCE_S) + self._extension_s()

    def _extension_s(self) -> float:
        since_s = asyncio.get_running_loop().time() - self._late_at
        return self._late_s * max(0.0, 1 - since_s / LATE_FOR_S)

    def expedite(self) -> None:
        """Shorten the reconnect backoff, because a reader is waiting."""
        if not self._source and self._retry_at > (soon := self._attempted_at + URGENT_BACKOFF_S):
            self._retry_at = soon
            self._wakeup.set()

    def _back_off(self, longest_s: float) -> None:
        """Schedule the next attempt with exponential backoff."""
        self._attempted_at = asyncio.get_running_loop().time()
        self._tries += 1
        pause_s = backoff_delay(AGAIN_S, longest_s, doublings=self._tries)
        self._retry_at = self._attempted_at + chance.uniform(0.5, 1) * pause_s

    def _open_stream(self, source: str) -> None:
        self._back_off(AGAIN_MAX_S)
        if len(self._streams) >= MAX_STREAMS:
            self._lost(self._streams[0].source)
            self._close_streams(self._streams[:1])
        self._quiet_since = asyncio.get_running_loop().time()
        stream = _Stream(source, self._quiet_since)
        stream.task = asyncio.ensure_future(self._follow(stream))
        stream.task.add_done_callback(lambda _: self._wakeup.set())
        self._streams.append(stream)

    def _close_streams(self, streams: list[_Stream]) -> None:
        """Close these streams, re-raising any local error that ended one."""
        self._streams = [stream for stream in self._streams if stream not in streams]
        for stream in streams:
            if stream.number == self._number:
                self._source = ""
            if not stream.task.done():
                stream.task.cancel()
            elif not stream.task.cancelled():
                stream.task.result()

    async def _follow(self, stream: _Stream) -> None:
        # The machine is shared with the local replica, so resume from its index.
        follow = Follow(self._machine.index, stream.number, formats.NEWEST)
        parts = self._mesh.stream(stream.source, follow, timeout_s=DAY_S)
        chunks: list[bytes] = []
        clock = asyncio.get_running_loop().time
        led_at = clock()
        lineage = Lineage()  # until the first part, which has the history
        source_index = 0
        try:
            async for part in parts:
                if not self._is_needed():
                    return
                if part.history is not None:
                    lineage, source_index = part.history
                if part.applied_index > follow.index:  # otherwise it is only this node's cursor
                    source_index = max(source_index, part.applied_index)
                self._check(stream.source, lineage, source_index, part.leader is not None)
                self._record_activity(stream, clock())
                if part.leader is not None:
                    led_at = self._led_at = stream.last_contact_at
                    self._on_leader(part.leader)
                elif stream.last_contact_at - led_at > LEADERLESS_S:
                    raise Unreachable(f"{stream.source} has no leader")
                if part.replicas is not None:
                    self._on_replicas(part.replicas)
                elif part.snapshot or part.done:
                    chunks.append(part.snapshot)
                    if part.done:
                        self._restore(part.applied_index, chunks)
                        chunks = []
                else:
                    self._apply(part)
        except (MeshError, TimeoutError) as error:
            log.debug("source lost", source=stream.source, error=str(error))
            self._lost(stream.source)
        finally:
            close: Any = getattr(parts, "aclose", None)
            if close is not None:
                await close()

    def _record_activity(self, stream: _Stream, now: float) -> None:
        """Record activity on a stream and make it the current source."""
        late_s = min(now - stream.last_contact_at - SILENCE_S, LATE_S)
        if late_s > 0 and late_s >= self._extension_s():
            self._late_s, self._late_at = late_s, now
        stream.last_contact_at = self._quiet_since = now
        if stream.number != self._number or not self._source:
            self._source, self._number, self._awaited = stream.source, stream.number, 0
            self._close_streams([other for other in self._streams if other is not stream])
        else:
            self._tries = 0  # reset only on a second message, in case the source is flapping

    def _restore(self, index: int, chunks: list[bytes]) -> None:
        if index > self._machine.index:  # never move the machine backwards
            self._machine.restore(chunks)
            self._restored(index)

    def _apply(self, part: FeedPart) -> None:
        machine = self._machine
        changes: list[Change] = []
        fresh: list[CommandRun] = []
        for first, commands in part.stretches:
            known = max(0, machine.index + 1 - first)  # the local replica may have been ahead
            if known < len(commands):
                fresh.append((first + known, commands[known:]))
                changes += machine.apply_all(*fresh[-1])[1]
        self._applied_index = part.applied_index
        self._applied(part.applied_index, fresh, changes)
        self._apply_own()
        if part.is_complete:
            self._caught_up()
