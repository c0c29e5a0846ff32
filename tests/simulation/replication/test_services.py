"""Seeded fault and mutation tests of the replication services around the Raft core."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from meshnode.errors import MeshError
from meshnode.state.replication import restart, service, write_submission
from meshnode.state.replication.linearizable_reads import ReadBarriers
from meshnode.state.replication.replica_status import ReplacementDetector
from tests.simulation.replication.seeds import FIRST_SEED, SEEDS
from tests.simulation.replication.world import live_through

MUTATION_SEEDS = 12  # the search stops at the first detection


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
@pytest.mark.sweep
def test_invariants_hold_in_every_history(seed: int) -> None:
    live_through(seed)


@pytest.mark.slow
def test_a_seed_gives_the_same_history_in_another_process() -> None:
    script = "from tests.simulation.replication.world import live_through; print(live_through(0))"
    environment = {**os.environ, "PYTHONHASHSEED": "1"}
    output = subprocess.check_output([sys.executable, "-c", script], env=environment, cwd=Path(__file__).parents[3])
    assert int(output.split()[-1]) == live_through(0)  # the log precedes it


Patch = pytest.MonkeyPatch


def never_ask_whether_one_was_replaced(patch: Patch) -> None:
    async def run(self: ReplacementDetector) -> None:
        await asyncio.Event().wait()

    patch.setattr(ReplacementDetector, "run", run)


def look_for_a_leader_though_nobody_waits(patch: Patch) -> None:
    def prepared(self: write_submission.WriteSubmitter[Any, Any], task: asyncio.Task[None]) -> None:
        self._finding = None
        if not task.cancelled() and self._queue:
            self._schedule_flush()

    patch.setattr(write_submission.WriteSubmitter, "_prepared", prepared)


def read_without_asking_anybody(patch: Patch) -> None:
    def wait(self: ReadBarriers, timeout_s: float) -> asyncio.Future[None]:
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        done.set_result(None)
        return done

    patch.setattr(ReadBarriers, "wait", wait)


def trust_the_snapshot_alone(patch: Patch) -> None:
    patch.setattr(service, "replay_committed", lambda *_: True)


def ignore_entries_after_the_commit_hint(patch: Patch) -> None:
    patch.setattr(restart, "_enforced_state", lambda _: None)


def run_blackouts(count: int) -> None:
    for seed in range(FIRST_SEED, FIRST_SEED + count):
        live_through(seed, chaos=False)


def test_no_node_reads_older_state_after_a_blackout() -> None:
    run_blackouts(2 * SEEDS)


@pytest.mark.parametrize("mutate", [trust_the_snapshot_alone, ignore_entries_after_the_commit_hint])
def test_a_faulty_recovery_is_noticed(mutate: Callable[[Patch], None], monkeypatch: Patch) -> None:
    mutate(monkeypatch)
    with pytest.raises(AssertionError, match="before its restart"):
        run_blackouts(MUTATION_SEEDS)


@pytest.mark.parametrize(
    "mutate",
    [
        read_without_asking_anybody,
        never_ask_whether_one_was_replaced,
        look_for_a_leader_though_nobody_waits,
    ],
    ids=lambda each: each.__name__,
)
@pytest.mark.sweep
def test_a_broken_rule_is_noticed(mutate: Callable[[Patch], None], monkeypatch: Patch) -> None:
    for seed in range(MUTATION_SEEDS):
        with monkeypatch.context() as broken:
            mutate(broken)
            try:
                live_through(seed)
            except (AssertionError, MeshError) as noticed:
                print(f"{mutate.__name__}: seed {seed}: {noticed}")
                return
    pytest.fail(f"the mutation was not detected in {MUTATION_SEEDS} seeds")
