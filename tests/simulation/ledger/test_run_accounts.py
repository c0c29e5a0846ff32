"""A run's budget lives and ends with the run, in random orders of create, retry, cancel, delete and restore."""

from __future__ import annotations

import os

import pytest

from consensus.machines.ledger import NANO, Ledger, Limit, Rules
from consensus.machines.run_accounts import RunAccounts
from consensus.machines.runs import Copy, CreateRun, RunSpec
from tests.simulation.ledger.run_world import World

SEEDS = int(os.environ.get("SEEDS", "40"))
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
PARTS = 4

close = Ledger.close


def close_and_forget_spending(ledger: Ledger, account: str) -> None:
    close(ledger, account)
    if account in ledger.closed:
        ledger.closed[account].periods.clear()


MUTANTS = {
    "a missing account is unlimited": (RunAccounts, "unfunded", lambda *_: "", "passed its budget"),
    "a closed account forgets its spending": (Ledger, "close", close_and_forget_spending, "passed its budget"),
    "a stale cleanup removes an account": (RunAccounts, "manages", lambda *_: False, "open"),
    "leases of a closed account are lost": (Ledger, "rules_for", lambda self, _, one: self.rules(one), "have room"),
}


@pytest.mark.parametrize("part", range(PARTS))
def test_accounts_follow_their_runs(part: int) -> None:
    for seed in range(FIRST_SEED + part, FIRST_SEED + SEEDS, PARTS):
        try:
            World(seed).run()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error


def test_a_budget_from_format_6_keeps_its_limit_until_the_next_claim() -> None:
    World(1476).run()


@pytest.mark.parametrize("seed", range(4))
def test_the_commands_of_format_6_break_the_rules(seed: int) -> None:
    with pytest.raises(AssertionError, match=r"no open account|open after its end|passed its budget"):
        World(seed, newest=6).run()


@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=list(MUTANTS))
@pytest.mark.sweep
def test_a_removed_rule_is_noticed(mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*mutant[:3])
    with pytest.raises(AssertionError, match=mutant[3]):
        list(map(World.run, map(World, range(200))))


@pytest.mark.parametrize("usd", [1, 9])
def test_a_user_can_still_lower_or_raise_the_limit_of_a_run(usd: int) -> None:
    world = World(seed=1)
    world.commit(CreateRun("r", RunSpec("job", "tune.py", "", 0), (Copy("a", "a"),), 5.0))
    assert world.machine.ledger.rules("run r").money == 5 * NANO
    world.commit(Limit("run r", Rules(money=usd * NANO)))
    assert world.machine.ledger.rules("run r").money == usd * NANO
