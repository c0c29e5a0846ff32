"""Crashes: real processes killed at random moments, and a model under power loss at every kind of step."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from meshnode.errors import DirectoryUnusable, WriteFailed
from meshnode.state.wal.disk import OsDisk
from meshnode.state.wal.format import Entry, HardState
from meshnode.state.wal.log import WriteAheadLog, open_log
from meshnode.state.wal.recovery import RecoveredLog, recover
from tests.meshnode.state.wal.simulated_disk import PowerLoss, SimulatedDisk

CHILD = """
import asyncio, os, sys
from pathlib import Path
from meshnode.state.wal.log import open_log

async def main():
    log, recovered = open_log(Path(sys.argv[1]), "mesh", "node", segment_bytes=20_000)

    async def one():
        while True:
            index = log.next_index
            log.append([(index, 1, 0, index.to_bytes(8, "big") * (1 + index % 40))])
            log.set_hard_state(index, "me")
            await log.sync()
            os.write(1, index.to_bytes(8, "big"))

    await asyncio.gather(*(one() for _ in range(5)))

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_killed_process_loses_nothing_it_acknowledged(tmp_path: Path) -> None:
    rng = random.Random(5)
    last = 0
    for _ in range(4):
        child = subprocess.Popen([sys.executable, "-c", CHILD, str(tmp_path)], stdout=subprocess.PIPE)
        assert child.stdout is not None
        # Kill after some acks plus microseconds of busy waiting, since sleep is too coarse.
        acknowledged = [int.from_bytes(os.read(child.stdout.fileno(), 8)) for _ in range(rng.randrange(1, 300))]
        for _ in range(rng.randrange(20_000)):
            pass
        os.kill(child.pid, signal.SIGKILL)
        rest = child.stdout.read()
        acknowledged += [int.from_bytes(rest[at : at + 8]) for at in range(0, len(rest) - 7, 8)]
        child.wait()
        child.stdout.close()
        recovered = recover(OsDisk(), tmp_path, ("mesh", "node"))
        expected = [
            (index, 1, 0, index.to_bytes(8, "big") * (1 + index % 40)) for index in range(1, recovered.next_index)
        ]
        assert recovered.entries == expected
        assert recovered.next_index > max(acknowledged)
        assert min(acknowledged) > last  # it resumed where the previous process was killed
        assert recovered.hard_state.term == recovered.next_index - 1
        last = max(acknowledged)


@dataclass
class Model:
    """The expected log: entries from first_index on, and the hard state."""

    entries: list[Entry] = field(default_factory=list)
    first_index: int = 1
    hard_state: HardState = field(default_factory=HardState)

    @property
    def next_index(self) -> int:
        return self.first_index + len(self.entries)

    def copy(self) -> Model:
        return Model(list(self.entries), self.first_index, self.hard_state)

    def holds_after(self, snapshot_index: int) -> tuple[list[Entry], HardState]:
        return [entry for entry in self.entries if entry[0] > snapshot_index], self.hard_state


class LogUnderPowerLoss(RuleBasedStateMachine):
    """`now` is what was buffered or written, `acknowledged` what the last finished sync covered."""

    def __init__(self) -> None:
        super().__init__()
        self.loop = asyncio.new_event_loop()
        self.lock_directory = tempfile.TemporaryDirectory()
        self.directory = Path(self.lock_directory.name)
        self.disk = SimulatedDisk()
        self.acknowledged = Model()
        self.now = Model()
        self.snapshot_index = 0
        self.log = self.open()[0]

    def open(self) -> tuple[WriteAheadLog, RecoveredLog]:
        return open_log(
            self.directory, "mesh", "node", snapshot_index=self.snapshot_index, segment_bytes=1500, disk=self.disk
        )

    def run(self, work: Any) -> Any:
        async def wait() -> Any:
            return await work()

        return self.loop.run_until_complete(wait())

    @rule(
        back=st.integers(0, 5), count=st.integers(1, 4), size=st.sampled_from([0, 8, 300, 1400]), term=st.integers(0, 9)
    )
    def append(self, back: int, count: int, size: int, term: int) -> None:
        first = max(self.snapshot_index + 1, self.now.next_index - back)
        entries: list[Entry] = [(index, term, 0, bytes([index % 256]) * size) for index in range(first, first + count)]
        self.log.append(entries)
        self.now.entries[first - self.now.first_index :] = entries

    @rule(term=st.integers(0, 9), vote=st.sampled_from([None, "a", "b"]))
    def set_hard_state(self, term: int, vote: str | None) -> None:
        self.log.set_hard_state(term, vote)
        self.now.hard_state = HardState(term, vote)

    @rule()
    def sync(self) -> None:
        self.run(self.log.sync)
        self.acknowledged = self.now.copy()

    @precondition(lambda self: self.acknowledged.next_index > self.snapshot_index + 1)
    @rule(data=st.data())
    def snapshot_and_compact(self, data: st.DataObject) -> None:
        self.sync()
        last = self.now.next_index - 1
        if last > self.snapshot_index:
            self.snapshot_index = data.draw(st.integers(self.snapshot_index + 1, last))
            self.run(lambda: self.log.compact(self.snapshot_index))

    @rule(ahead=st.integers(1, 50))
    def take_a_leaders_snapshot(self, ahead: int) -> None:
        self.snapshot_index = self.now.next_index - 1 + ahead
        # The snapshot is durable now, so a power loss here would discard the old log.
        self.acknowledged.entries, self.acknowledged.first_index = [], self.snapshot_index + 1
        self.log.begin_at(self.snapshot_index + 1)
        self.now.entries, self.now.first_index = [], self.snapshot_index + 1

    @rule()
    def stop_and_start(self) -> None:
        self.run(self.log.close)
        self.acknowledged = self.now.copy()
        self.log, recovered = self.open()
        assert recovered.torn is None
        self.check(recovered, [self.now])

    @rule(step=st.integers(0, 6), seed=st.integers(0, 1000))
    def lose_power_while_writing(self, step: int, seed: int) -> None:
        steps = iter(range(100))
        self.disk.fail = lambda name: PowerLoss() if next(steps) >= step else None
        try:
            self.run(self.log.sync)
            self.acknowledged = self.now.copy()
        except WriteFailed:
            pass
        self.crash(seed)

    @precondition(lambda self: self.acknowledged.next_index > self.snapshot_index + 1)
    @rule(step=st.integers(0, 6), seed=st.integers(0, 1000))
    def lose_power_while_compacting(self, step: int, seed: int) -> None:
        self.sync()
        self.snapshot_index = max(self.snapshot_index, self.now.next_index - 1)
        steps = iter(range(100))
        self.disk.fail = lambda name: PowerLoss() if next(steps) >= step else None
        with contextlib.suppress(WriteFailed):
            self.run(lambda: self.log.compact(self.snapshot_index))
        self.crash(seed)

    @rule(step=st.integers(0, 8), seed=st.integers(0, 1000))
    def lose_power_while_starting(self, step: int, seed: int) -> None:
        self.sync()
        self.disk.fail = lambda name: PowerLoss()
        self.crash(seed, reopen=False)
        steps = iter(range(100))
        self.disk.fail = lambda name: PowerLoss() if next(steps) >= step else None
        with contextlib.suppress(WriteFailed, DirectoryUnusable):
            self.log = self.open()[0]
            self.stop_thread()
        self.disk.crash(random.Random(seed))
        self.disk.fail = lambda name: None
        self.log, recovered = self.open()
        self.check(recovered, [self.acknowledged])

    def crash(self, seed: int, *, reopen: bool = True) -> None:
        self.disk.fail = lambda name: PowerLoss()
        self.stop_thread()
        self.disk.crash(random.Random(seed))
        self.disk.fail = lambda name: None
        if reopen:
            self.log, recovered = self.open()
            self.check(recovered, [self.acknowledged, self.now])

    def stop_thread(self) -> None:
        """The process is gone: nothing more of it reaches the disk."""
        log = self.log
        log._jobs.put(None)
        log._thread.join()
        log._lock.release()

    def check(self, recovered: RecoveredLog, allowed: list[Model]) -> None:
        found = (recovered.entries, recovered.hard_state)
        assert found in [model.holds_after(self.snapshot_index) for model in allowed]
        assert recovered.first_index == self.snapshot_index + 1
        self.now = Model(list(recovered.entries), recovered.first_index, recovered.hard_state)
        self.acknowledged = self.now.copy()

    @invariant()
    def durable_never_exceeds_what_there_is(self) -> None:
        assert self.log.durable_index < self.log.next_index
        assert self.log.next_index == self.now.next_index

    def teardown(self) -> None:
        if self.log._thread.is_alive():  # else a check failed between a crash and the next start
            self.run(self.log.close)
        self.loop.close()
        self.lock_directory.cleanup()


LogUnderPowerLoss.TestCase.settings = settings(
    max_examples=15, stateful_step_count=30, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
TestLogUnderPowerLoss = pytest.mark.filterwarnings("default")(LogUnderPowerLoss.TestCase)


def test_power_loss_during_rotation_after_a_snapshot_is_recoverable() -> None:
    """Regression: the new segment's header had the index after the snapshot instead of the old log's end."""
    log = LogUnderPowerLoss()
    log.append(back=0, count=1, size=1400, term=0)  # fills the first segment
    log.stop_and_start()
    log.take_a_leaders_snapshot(ahead=1)
    log.lose_power_while_writing(seed=0, step=0)
    log.stop_and_start()
    log.teardown()
