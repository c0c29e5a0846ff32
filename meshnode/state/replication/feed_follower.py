"""Keeps a node that has no log up to date by the feed of one that has.

A follower goes on from where it is with any other source: the index is the cursor. Where all nodes are short of cores,
every source is slow now and then. If all who follow then ran from one to the next, the links they open would keep the
sources from telling anybody anything. So who is silent is not left: another is asked as well, whoever speaks first is
followed, and how late that was is how much longer silence may last next time.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import structlog

from channels.rng import chance
from consensus.machines import formats
from consensus.machines.composite import Change, Machine
from meshnode.core.backoff import backoff_delay
from meshnode.errors import MeshError, Unreachable
from meshnode.mesh import Mesh
from meshnode.state.replication.change_feed import BEAT_S, OWN_PAUSE_S
from meshnode.state.replication.messages import Follow, Part, Reached, Stretch

log = structlog.get_logger("meshnode.following")

KEPT_OWN = 2_000  # entries of its own that wait for what comes before them
KEPT_OWN_BYTES = 8 << 20  # of these: one may hold many writes
SILENCE_S = 3.0  # after which another source is asked
ASKED = 3  # sources at once; of more that are silent the first is left
AGAIN_S = 0.02  # the first pause between two that were asked; it doubles
AGAIN_MAX_S = 10.0
HURRY_S = 2.0  # the longest pause while somebody waits for what a source would bring
LATE_S = 9.0  # silence lasts no longer than so much more
LATE_FOR_S = 60.0  # so long after a source was late nothing is left of that
LEADERLESS_S = 2.0  # a source may be cut off from the others; an election is over sooner
DAY_S = 24 * 3600.0

_encode = msgspec.msgpack.Encoder().encode


class _Stream:
    """A source that was asked. number: what this node calls the stream. heard_at: when it last spoke, or was asked."""

    __slots__ = ("heard_at", "number", "source", "task")

    def __init__(self, source: str, now: float) -> None:
        self.source = source
        self.number = chance.getrandbits(48)  # not that of a stream of an earlier process
        self.heard_at = now
        self.task: asyncio.Task[None]


class Following:
    """Keeps a machine up to date from whichever node has the stream.

    sources(): nodes to ask, best first. is_needed(): false while this node has it from Raft itself. applied,
    restored: as a replica tells them. heard(leader): whom the source follows. lost(source): it was of no use.
    tell(source, bytes): a `Reached`. caught_up(): the machine now holds all of a source's known state.
    """

    def __init__(
        self,
        mesh: Mesh,
        machine: Machine,
        *,
        sources: Callable[[], Awaitable[list[str]]],
        is_needed: Callable[[], bool],
        applied: Callable[[int, list[Stretch], list[Change]], None],
        restored: Callable[[int], None],
        heard: Callable[[str], None],
        lost: Callable[[str], None],
        tell: Callable[[str, bytes], object],
        caught_up: Callable[[], None] = lambda: None,
    ) -> None:
        self._caught_up = caught_up
        self._mesh = mesh
        self._lost = lost
        self._machine = machine
        self._sources = sources
        self._is_needed = is_needed
        self._applied = applied
        self._restored = restored
        self._heard = heard
        self._tell = tell
        self._news = asyncio.Event()
        self._streams: list[_Stream] = []  # in the order asked
        self._tries = 0  # since a source was of use
        self._asked_at = -math.inf
        self._again_at = -math.inf  # when it may ask again
        self._quiet_since = -math.inf  # since it heard anything, or asked another
        self._late_s = 0.0  # how much longer than it may a source was silent, and then spoke
        self._late_at = -math.inf
        self._source = ""
        self._number = 0
        self._told_at = -math.inf
        # What this node wrote and knows to stand in the log, by index, behind what it has not got yet.
        self._own: dict[int, list[bytes]] = {}
        self._own_kept = self._own_bytes = 0
        self._clock: Callable[[], float] = lambda: 0.0  # the loop's, once it runs
        self._led_at = 0.0

    @property
    def is_cut_off(self) -> bool:
        """Whether no source with a leader has been heard for longer than a change of source takes."""
        return self._clock() - self._led_at > SILENCE_S + LEADERLESS_S

    def wrote(self, first_index: int, entries: list[bytes]) -> None:
        """What this node wrote itself stands here: it need not wait for the stream to bring that."""
        has_room = self._own_kept < KEPT_OWN and self._own_bytes < KEPT_OWN_BYTES
        if first_index > self._machine.index and first_index not in self._own and has_room:
            self._own[first_index] = entries
            self._own_kept += len(entries)
            self._own_bytes += sum(map(len, entries))
        if self._apply_own() and self._source:
            now = asyncio.get_running_loop().time()
            if now >= self._told_at + OWN_PAUSE_S / 2:
                self._told_at = now
                self._tell(self._source, _encode(Reached(self._number, self._machine.index)))

    @property
    def source(self) -> str | None:
        """Whom it follows and has told lately that it has all by itself: that one gives it the rest at leisure."""
        is_ahead = asyncio.get_running_loop().time() < self._told_at + 2 * OWN_PAUSE_S
        return self._source if self._source and is_ahead else None

    def _apply_own(self) -> bool:
        """Apply what follows on what the machine has; whether there was any."""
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
                self._news.clear()
                if ended := [stream for stream in self._streams if stream.task.done()]:
                    self._let_go(ended)
                    self._quiet_since = -math.inf
                silent_at = self._quiet_since + self._silence_s() if self._streams else -math.inf
                if not self._is_needed():
                    self._let_go(self._streams)
                    self._led_at = clock()
                    await asyncio.sleep(BEAT_S)
                elif (left_s := max(silent_at, self._again_at) - clock()) > 0:
                    await self._wait(left_s)
                else:
                    sources = await self._sources()
                    asked = {stream.source for stream in self._streams}
                    if nearest := next((source for source in sources if source not in asked), None):
                        self._ask(nearest)
                    else:
                        self._pause(BEAT_S)  # to find out that nobody else is there costs little
        finally:
            self._let_go(self._streams)

    async def _wait(self, seconds: float) -> None:
        """Until a source has come to its end, or for so long."""
        # Not wait_for: up to Python 3.11 it loses a cancellation that comes together with a result.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._news.wait()

    def _silence_s(self) -> float:
        """How long nothing may come before another source is asked, too."""
        since_s = asyncio.get_running_loop().time() - self._late_at
        return SILENCE_S + self._late_s * max(0.0, 1 - since_s / LATE_FOR_S)

    def hurry(self) -> None:
        """Somebody waits for what a source would bring."""
        if not self._source and self._again_at > (soon := self._asked_at + HURRY_S):
            self._again_at = soon
            self._news.set()

    def _pause(self, longest_s: float) -> None:
        """Ask nobody for a while, each time for longer."""
        self._asked_at = asyncio.get_running_loop().time()
        self._tries += 1
        pause_s = backoff_delay(AGAIN_S, longest_s, doublings=self._tries)
        self._again_at = self._asked_at + chance.uniform(0.5, 1) * pause_s

    def _ask(self, source: str) -> None:
        self._pause(AGAIN_MAX_S)
        if len(self._streams) >= ASKED:
            self._lost(self._streams[0].source)
            self._let_go(self._streams[:1])
        self._quiet_since = asyncio.get_running_loop().time()
        stream = _Stream(source, self._quiet_since)
        stream.task = asyncio.ensure_future(self._follow(stream))
        stream.task.add_done_callback(lambda _: self._news.set())
        self._streams.append(stream)

    def _let_go(self, streams: list[_Stream]) -> None:
        """Of these nothing more is wanted. Raises what one has failed with that is not the source's doing."""
        self._streams = [stream for stream in self._streams if stream not in streams]
        for stream in streams:
            if stream.number == self._number:
                self._source = ""
            if not stream.task.done():
                stream.task.cancel()
            elif not stream.task.cancelled():
                stream.task.result()

    async def _follow(self, stream: _Stream) -> None:
        # What a replica of this node's own applied counts, too: the machine is one.
        follow = Follow(self._machine.index, stream.number, formats.NEWEST)
        parts = self._mesh.stream(stream.source, follow, timeout_s=DAY_S)
        chunks: list[bytes] = []
        clock = asyncio.get_running_loop().time
        led_at = clock()
        try:
            async for part in parts:
                if not self._is_needed():
                    return
                self._hear(stream, clock())
                if part.leader is not None:
                    led_at = self._led_at = stream.heard_at
                    self._heard(part.leader)
                elif stream.heard_at - led_at > LEADERLESS_S:
                    raise Unreachable(f"{stream.source} follows nobody")
                if part.snapshot or part.done:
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

    def _hear(self, stream: _Stream, now: float) -> None:
        """It has spoken: it is the one to follow."""
        late_s = min(now - stream.heard_at - SILENCE_S, LATE_S)
        if late_s > 0 and late_s >= self._silence_s() - SILENCE_S:
            self._late_s, self._late_at = late_s, now
        stream.heard_at = self._quiet_since = now
        if stream.number != self._number or not self._source:
            self._source, self._number = stream.source, stream.number
            self._let_go([other for other in self._streams if other is not stream])
        else:
            self._tries = 0  # who speaks but once may be gone as soon each time

    def _restore(self, index: int, chunks: list[bytes]) -> None:
        if index > self._machine.index:  # a machine never goes back
            self._machine.restore(chunks)
            self._restored(index)

    def _apply(self, part: Part) -> None:
        machine = self._machine
        changes: list[Change] = []
        fresh: list[Stretch] = []
        for first, commands in part.stretches:
            known = max(0, machine.index + 1 - first)  # a replica of this node's own may have been ahead
            if known < len(commands):
                fresh.append((first + known, commands[known:]))
                changes += machine.apply_all(*fresh[-1])[1]
        self._applied(part.applied_index, fresh, changes)
        self._apply_own()
        if part.is_complete:
            self._caught_up()
