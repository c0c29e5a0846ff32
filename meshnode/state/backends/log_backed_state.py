"""The shared state as one process has it, where a log elsewhere keeps its order: implements `meshnode.mesh.State`.

    write     a client session's entry, as in a mesh (replication/submission.py): sent again after a lost answer, it
              still applies once. Its answer is what this copy makes of it when it comes to it
    read      linearizable: ask for what is new, and apply it. Those who ask while others wait share one question
    follow    the log wakes whoever waits for more; now and then all ask, so that a home that lost something is noticed

When the home does not know how far this copy has come
    it is empty, or lacks only the newest,    this copy takes its place: nothing is lost that anybody here has seen
    or somebody has just begun anew
    it has gone on while this one was away    the copy jumps to the snapshot; watches tell what they missed
    it has another history                    acknowledged changes are lost: said in the log, and to watches by the
                                              values as they are now. Versions go on above all that were seen here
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

import structlog

from channels.rng import chance
from consensus.errors import ConsensusError
from consensus.machines.composite import Change, Command, Machine, Result, encode_advance
from consensus.machines.values import RefusedByRule, Value
from consensus.machines.variables import Change as VariableChange
from meshnode.core.backoff import backoff_delay
from meshnode.core.runtime.task_supervisor import Supervisor
from meshnode.core.state_freshness import Freshness
from meshnode.core.tracing import Spans, within
from meshnode.errors import Closed, ConfigError, InvalidInput, MeshError, NoLeader, OutcomeUnknown
from meshnode.mesh import Consistency, Member, Mesh
from meshnode.state.backends.log_protocol import Entry, Log, Page, Parted, Place, Trouble, Whole, mark_after
from meshnode.state.replication.commands import OwnCommands
from meshnode.state.replication.listeners import Listener, Listeners
from meshnode.state.replication.messages import Outcome, Proposed
from meshnode.state.replication.proposal_outcomes import told
from meshnode.state.replication.write_submission import Submission

log = structlog.get_logger("meshnode.homes")


KEEP_EVERY = 5_000  # entries since the home's snapshot, after which there is a new one
KEEP_BYTES = 8 << 20  # or so many bytes in them, or as many as the last snapshot had
KEEP_AGAIN_S = 30.0
PAST = 20_000  # places remembered, to know a home that lost its newest entries
PAUSE_S, PAUSE_MAX_S = 0.05, 3.0
TIME_EVERY_S = 1.0  # while a session lives
OWN_S = 0.005  # how long who writes does not listen: a write's answer tells as much
_HERE = "here"


class _Alone:
    """All that a `Submission` asks of a mesh if it is itself who leads."""

    me = Member(name=_HERE, node_id=_HERE, state="alive", address="")


class _Outdated(Exception):
    """These writes belong to a history that this copy has left."""


class LogState:
    """`home` is the log's id, empty until it was reached; `trouble` why it can't be reached now, None if it can."""

    def __init__(self, kept_in: Log) -> None:
        self.machine = Machine()
        self.written_index = self.written_version = 0
        self.home = ""
        self.trouble: MeshError | None = None
        self.spans: Spans | None = None
        self.freshness = Freshness(self.follow, lambda: None if self.trouble is None else str(self.trouble))
        self._log = kept_in
        self._at = Place(0, "")
        self._past: deque[Place] = deque(maxlen=PAST)
        self._bytes = self._snapshot_bytes = 0
        self._listeners = Listeners(self.machine)
        self._own = OwnCommands(self._on_wrote)
        self._life = 0  # of the history that this copy follows
        self._submission = self._begin_submission()
        self._turn = asyncio.Lock()
        self._reading: asyncio.Task[bool] | None = None  # that did not ask yet: others may join it
        self._reads: set[asyncio.Task[bool]] = set()
        self._keeping: asyncio.Task[None] | None = None
        self._pause_s = self._not_before = 0.0
        self._clock: tuple[int, float] | None = None  # the log's time, and when this copy heard of it
        self._supervisor = Supervisor(lambda name, error: log.error("gave up", task=name, error=repr(error)))
        self._is_following = self._is_closed = False

    @property
    def name(self) -> str:
        """Where it is kept, for people."""
        return self._log.name

    def follow(self) -> None:
        """Keep the copy up to date from now on."""
        if not self._is_following and not self._is_closed:
            self._is_following = True
            self.freshness.start_grace_period()
            self._supervisor.start("variables' home", self._follow)
            self._supervisor.start("variables' time", self._keep_time)

    async def synced(self, timeout_s: float = 10.0) -> None:
        """Return once the home was reached. Raises NoLeader, or ConfigError if it can't be used."""
        self.follow()
        if not self.freshness.is_synced:
            await self.barrier("linearizable", timeout_s)

    async def barrier(self, consistency: Consistency, timeout_s: float = 10.0) -> None:
        """Return once a read of the copy is as fresh as that. Raises NoLeader, or ConfigError as above."""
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
        """Return once the copy holds what stands at `index`."""
        if self.machine.index < index:
            await self.barrier("linearizable", timeout_s)

    def check(self, command: Command) -> None:
        """Raise InvalidInput if a command would be refused as things stand."""
        try:
            self.machine.check(command)
        except RefusedByRule as error:
            raise InvalidInput(error.refusal.message) from None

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
                except Closed:  # surely not written
                    if submission is self._submission:
                        raise
                except OutcomeUnknown:
                    if submission is self._submission:
                        raise
                    raise OutcomeUnknown(f"{self.name} lost changes; read before writing again") from None
                timeout_s -= monotonic() - began

    def listen(self, listener: Listener) -> Callable[[], None]:
        """Call `listener(changes)` for all that is applied from now on, in order; returns the way to stop."""
        self.follow()
        return self._listeners.add(listener)

    async def close(self) -> None:
        """Write and follow no more."""
        self._is_closed = True
        await self._submission.close()
        await self._supervisor.close()
        for read in self._reads:
            read.cancel()
        if self._reads:
            await asyncio.wait(self._reads)
        await self._log.close()

    # Asking the home: one question at a time, so that this copy is at one place.

    def _next_read(self) -> asyncio.Task[bool]:
        """The next question that is not asked yet; whether it was answered. Raises what another try would not mend."""
        if self._reading is None:
            self._reading = asyncio.get_running_loop().create_task(self._read())
            self._reads.add(self._reading)
            self._reading.add_done_callback(self._was_read)
        return self._reading

    def _was_read(self, task: asyncio.Task[bool]) -> None:
        self._reads.discard(task)
        if not task.cancelled():
            task.exception()  # whoever waited has it; perhaps nobody did

    async def _read(self) -> bool:
        async with self._turn:
            self._reading = None  # who comes now was not here when it is asked
            try:
                await self._exchange(())
            except Trouble:
                return False
            return True

    async def _propose(self, life: int, entries: list[bytes]) -> Proposed:
        """As a leader would: append, apply, answer."""
        if self.trouble is not None and monotonic() < self._not_before:
            return Proposed([], _HERE)  # not tried, so that who gives up knows that nothing was written
        async with self._turn:
            try:
                page, outcomes = await self._exchange(entries, life)
            except Trouble as error:
                if error.is_sure:
                    return Proposed([], _HERE)
                raise MeshError(str(error)) from None
            except (ConfigError, _Outdated):
                return Proposed([], _HERE)
            is_long = self._at.index - page.kept >= KEEP_EVERY or self._bytes > max(KEEP_BYTES, self._snapshot_bytes)
            if is_long and (self._keeping is None or self._keeping.done()):
                self._keeping = self._supervisor.start("variables' snapshot", self._keep)
            return Proposed([outcomes[page.first_own + place] for place in range(len(entries))], _HERE, page.first_own)

    async def _exchange(self, entries: Sequence[bytes], life: int | None = None) -> tuple[Page, dict[int, Outcome]]:
        """Append entries and apply all there is. Raises Trouble, MeshError; the next question then waits a while."""
        if self.trouble is not None:
            await asyncio.sleep(self._not_before - monotonic())
        is_sure = True
        try:
            while True:
                if life not in (None, self._life):
                    raise _Outdated
                try:
                    page = await self._log.exchange(self._at, entries)
                    break
                except Parted:
                    await self._meet()
            is_sure = not entries
            outcomes = self._take(page.entries)
            while self._at.index < page.newest:
                outcomes |= self._take((await self._more()).entries)
        except Parted:
            raise self._troubled(Trouble("it has another history", is_sure=is_sure)) from None
        except Trouble as error:
            raise self._troubled(Trouble(str(error), is_sure=is_sure and error.is_sure)) from None
        except MeshError as error:
            self._troubled(error)
            raise
        if self.trouble is not None:
            log.info("variables can be reached again", home=self.name)
            self.trouble, self._pause_s, self._clock = None, 0.0, None
        self.freshness.mark_synced()
        self._note_time()
        return page, outcomes

    async def _more(self) -> Page:
        page = await self._log.exchange(self._at, ())
        if not page.entries and page.newest > self._at.index:
            raise self._lacking()
        return page

    def _lacking(self) -> ConfigError:
        return ConfigError(
            f"{self.name} lacks a part of the variables' log; let it evict nothing (maxmemory-policy noeviction)"
        )

    def _troubled(self, error: Trouble | MeshError) -> Trouble | MeshError:
        before = self.trouble
        self.trouble = error if isinstance(error, MeshError) else NoLeader(f"{self.name}: {error}")
        if before is None:
            log.warning("variables can't be reached, trying on", error=str(self.trouble))
        self._pause_s = backoff_delay(self._pause_s, PAUSE_MAX_S, minimum=PAUSE_S)
        self._not_before = monotonic() + self._pause_s * chance.uniform(0.5, 1.0)
        return error

    def reason(self, then: str) -> MeshError:
        """Why nothing came of it in time."""
        trouble = self.trouble
        if trouble is None:
            return NoLeader(f"{self.name} did not answer in time; {then}")
        return trouble if isinstance(trouble, ConfigError) else type(trouble)(f"{trouble}; {then}")

    # Taking in.

    def _take(self, entries: Sequence[Entry]) -> dict[int, Outcome]:
        """Apply what follows; the outcome of each by its index."""
        outcomes, changes = self._apply(entries)
        if changes:
            self._listeners.tell(changes)
        return outcomes

    def _apply(self, entries: Sequence[Entry]) -> tuple[dict[int, Outcome], list[Change]]:
        mark, outcomes, every = self._at.mark, dict[int, Outcome](), list[Change]()
        for stretch in _stretches(entries):
            for entry in stretch:
                mark = mark_after(mark, entry.data)
                if mark != entry.at.mark:
                    raise self._lacking()
                self._bytes += len(entry.data)
            answers, changes = self.machine.apply_all(stretch[0].at.index, [entry.data for entry in stretch])
            every += changes
            for entry, answer in zip(stretch, answers, strict=True):
                outcomes[entry.at.index] = told(answer)
                self._past.append(entry.at)
            self._at = self._past[-1]
        return outcomes, every

    def _on_wrote(self, index: int, version: int) -> None:
        self.written_index = max(self.written_index, index)
        self.written_version = max(self.written_version, version)

    # Where the home does not know this copy's place.

    async def _meet(self) -> None:
        whole, mine = await self._log.load(), self._at
        if whole is None and not self.home:
            home = secrets.token_hex(6)
            begun = Whole(home, Place(0, home), Place(0, home), b"".join(self.machine.snapshot()))
            await self._log.begin(None, begun)  # if somebody was quicker, the next question tells
        elif not self.home or (whole is not None and whole.home == self.home and whole.at.index > mine.index):
            assert whole is not None, "or there would be a home to begin"
            self._jump(whole)
            self._listeners.tell([])
        elif whole is None or whole.newest in self._past or await self._knows_all(whole):
            lost = "all variables" if whole is None or whole.home != self.home else "its newest changes"
            own = Whole(self.home, mine, mine, b"".join(self.machine.snapshot()))
            if await self._log.begin(None if whole is None else whole.newest, own):
                log.warning(f"the variables' home had lost {lost}; they are there again, from here", home=self.name)
        else:
            await self._follow_another(whole)

    async def _knows_all(self, whole: Whole) -> bool:
        """Whether somebody only began anew: declared what is declared here as well, and set nothing."""
        if whole.at.index > 0:
            return False
        there = LogState(self._log)
        there._jump(whole)
        while there._at.index < whole.newest.index:
            there._apply((await there._more()).entries)
        known = self.machine.variables
        return all(
            len(one.history) == 1 and (own := known.get(one.declaration.name)) and own.declaration == one.declaration
            for one in there.machine.variables
        )

    def _jump(self, whole: Whole) -> None:
        try:
            self.machine.restore([whole.snapshot])
        except ConsensusError as error:
            raise ConfigError(f"{self.name}: {error}") from None
        self.home, self._at = whole.home, whole.at
        self._bytes, self._snapshot_bytes = 0, len(whole.snapshot)
        self._past.append(whole.at)

    async def _follow_another(self, whole: Whole) -> None:
        """Take over a history without changes that this copy has seen."""
        before, seen = _values(self.machine), max(self.machine.version, self.written_version)
        self._jump(whole)
        newest = whole.newest.index
        while self._at.index < newest:
            page = await self._more()
            self._apply(page.entries)
            newest = page.newest
        changes = _differences(before, self.machine, seen)
        # What is written from now on has versions above all that were told here.
        page = await self._log.exchange(self._at, [encode_advance(self.machine.log_ms)], above=seen + len(changes))
        self._apply(page.entries)
        self._life += 1
        former, self._submission = self._submission, self._begin_submission()
        self._supervisor.start("former writes", former.close)
        self.written_index = 0
        log.error(
            "the variables' home lost changes that it had acknowledged; what it has now counts",
            home=self.name,
            variables=sorted({change.name for change in changes}),
        )
        self._listeners.tell(list[Change](changes))

    def _begin_submission(self) -> Submission[Command, Result]:
        return Submission(
            cast("Mesh", _Alone()),
            self._own,
            leader=lambda: _HERE,
            look=_nothing,
            heard=lambda _: None,
            propose=partial(self._propose, self._life),
            tell=lambda *_: False,
            applied=lambda _, __: None,
        )

    # In the background.

    async def _follow(self) -> None:
        while True:
            seen = 0
            try:
                seen = await self._log.wait(self._at.index) if self.home and self.trouble is None else 0
            except (Trouble, MeshError) as error:
                self._troubled(error)
            if 0 < seen <= self._at.index:
                await asyncio.sleep(OWN_S)  # this copy's own write, whose answer brought all there was
            else:
                with contextlib.suppress(MeshError):  # it is kept as `trouble`, and the next question waits a while
                    await asyncio.shield(self._next_read())

    async def _keep(self) -> None:
        """Let a snapshot stand for all up to here."""
        at, chunks = self._at, self.machine.snapshot()
        snapshot = await asyncio.to_thread(b"".join, chunks)
        self._bytes, self._snapshot_bytes = 0, len(snapshot)
        try:
            async with self._turn:
                await self._log.keep(at, snapshot)
        except (Trouble, MeshError) as error:
            log.warning("no snapshot of the variables was kept, trying later", home=self.name, error=str(error))
            await asyncio.sleep(KEEP_AGAIN_S)  # one at a time: until then no other begins

    def _note_time(self) -> None:
        """The log's time goes on only while a session lives, and while the home can be reached."""
        if not len(self.machine.sessions):
            self._clock = None
        elif self._clock is None or self._clock[0] != self.machine.log_ms:
            self._clock = (self.machine.log_ms, monotonic())

    async def _keep_time(self) -> None:
        while True:
            await asyncio.sleep(TIME_EVERY_S * chance.uniform(0.2, 0.7))
            if self._clock is None or self.trouble is not None or monotonic() - self._clock[1] < TIME_EVERY_S:
                continue
            log_ms, heard = self._clock
            try:
                async with self._turn:
                    await self._exchange([encode_advance(log_ms + int((monotonic() - heard) * 1000))])
            except (Trouble, MeshError):
                self._clock = None


async def _nothing() -> None:
    pass


def _stretches(entries: Iterable[Entry]) -> list[list[Entry]]:
    """Entries whose indexes follow each other, together."""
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
    """What a watch has to be told that saw `before`, as changes with the versions above `seen`."""
    now: dict[str, Any] = _values(machine)
    changed = [(name, "removed", value) for name, value in before.items() if name not in now]
    changed += [
        (name, "set" if name in before else "registered", value)
        for name, value in now.items()
        if name not in before or before[name] != value
    ]
    return [
        VariableChange(name, what, value, version, 0, {"reason": "the variables' home lost changes"})  # type: ignore[arg-type]
        for version, (name, what, value) in enumerate(changed, seen + 1)
    ]
