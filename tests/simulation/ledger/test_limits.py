"""Mesh-wide limits hold under leader, node, link and clock faults."""

from __future__ import annotations

import os

import pytest

from consensus.machines import ledger
from consensus.machines.ledger import Ledger, Limit, Rules
from meshnode.models.limits.budget_calendar import BudgetCalendar
from meshnode.models.limits.leases import AccountLeases, BudgetLease, Charge
from meshnode.models.limits.shares import IDLE_S, Shares
from tests.simulation.ledger import world
from tests.simulation.ledger.world import World

PARTS = 8
SEEDS = int(os.environ.get("SEEDS", "20"))
ALL = Rules(requests=300, tokens=40_000, parallel=12, money=60_000)

SLOW = ((0.3, 0.0), (0.0, 0.8), (0.3, 0.3), (0.0, 1.5))  # one-way delay and sync time
A_DAY = Rules(money=20_000, per="day")


def outcome(seed: int) -> str | None:
    """Simulate three minutes and return the violation, if any."""
    each = (ALL, Rules(requests=300), Rules(tokens=40_000, parallel=30), Rules(money=60_000), A_DAY)
    rules = each[seed % 5]
    mesh = World(seed, rules, nodes=(5 if rules is A_DAY else 2) + seed % 4, call_s=0.5 if seed % 2 else 3.0)
    if seed % 7 == 6:
        mesh.link_s, mesh.sync_s = SLOW[seed // 7 % len(SLOW)]
    try:
        mesh.run(180, calls_s=12 if seed % 3 else 40)
    except AssertionError as error:
        return str(error)
    return mesh.broken()


@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.sweep
def test_no_limit_is_ever_exceeded(part: int) -> None:
    assert {seed: broken for seed in range(part, SEEDS, PARTS) if (broken := outcome(seed)) is not None} == {}


@pytest.mark.parametrize(("link_s", "sync_s"), SLOW)
def test_requests_are_admitted_on_slow_disks_and_links(link_s: float, sync_s: float) -> None:
    mesh = World(1, Rules(3000, 1_000_000, 100, 10**9), nodes=2, faults=False)
    mesh.link_s, mesh.sync_s = link_s, sync_s
    mesh.run(60, calls_s=5)
    assert len(mesh.began) > 200, "of about 300"


MUTANTS = (
    "a short window",
    "the dead have spent nothing",
    "places lapse under calls",
    "each goes by its own clock",
    "calls under way are forgotten",
)
#: Tried first, to shorten the search. Every fifth seed has a daily budget.
LIKELY_SEEDS = {"places lapse under calls": (60,), "each goes by its own clock": range(4, 60, 5)}


@pytest.mark.parametrize("mutant", MUTANTS)
@pytest.mark.sweep
def test_simulation_detects_mutants(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if mutant == "a short window":
        monkeypatch.setattr(ledger, "WINDOW_MS", 50_000)
    elif mutant == "the dead have spent nothing":
        monkeypatch.setattr(ledger.Period, "held", lambda self: sum(lease.held for lease in self.purses.values()))
    elif mutant == "each goes by its own clock":
        set_by = BudgetCalendar.set
        monkeypatch.setattr(BudgetCalendar, "set", lambda self, now_s, clocks: set_by(self, now_s, clocks[:1]))
    elif mutant == "calls under way are forgotten":
        monkeypatch.setattr(Shares, "_checkpoint", _keep_what_is_spent)
    else:
        monkeypatch.setattr(world, "LONGEST_CALL_S", 0.0)
    seeds = sorted(range(120), key=lambda seed: seed not in LIKELY_SEEDS.get(mutant, ()))
    assert any(outcome(seed) is not None for seed in seeds)


def _keep_what_is_spent(self: Shares, share: AccountLeases, lease: BudgetLease) -> None:
    lease.checkpointed = lease.spent + lease.if_lost
    self._checkpoints.keep(share.account, lease.period, lease.spent)


@pytest.mark.slow
def test_most_of_a_limit_is_usable_under_overload() -> None:
    mesh = World(1, Rules(requests=600), nodes=10, faults=False)
    mesh.run(600, calls_s=30)
    used = sum(at >= 120 for at, _ in mesh.began) / 8
    assert mesh.broken() is None
    assert used >= 0.9 * 600
    assert mesh.writes / 600 / 10 <= 4


@pytest.mark.slow
def test_dead_nodes_strand_little_budget() -> None:
    mesh = World(1, Rules(money=200_000), nodes=10, faults=False)
    mesh.at(60, lambda: [mesh.kill(node) for node in mesh.nodes[:3]])
    mesh.run(500, calls_s=30)
    assert mesh.spent >= 0.97 * 200_000
    assert mesh.refused > 0


def test_restarted_node_returns_its_lease() -> None:
    mesh = World(1, Rules(money=200_000), nodes=4, faults=False)
    for number in range(400):
        mesh.at(number / 50, mesh.nodes[number % 4].call)
    mesh.at(8.1, lambda: [mesh.kill(node) for node in mesh.nodes])
    mesh.run(10, calls_s=1e-9)
    account = mesh.ledger.get("model gpt")
    assert account is not None
    (period,) = account.periods.values()
    stranded = period.held() - mesh.spent
    assert stranded > 2_000
    for node in mesh.nodes:
        mesh.restart(node, node.disk)
    mesh.run(15, calls_s=1e-9)
    assert 0 <= period.held() - mesh.spent < stranded / 4


def test_checkpoint_is_exact_soon_after_the_last_request() -> None:
    ledger, disk = Ledger(), world.Disk()
    ledger.apply(0, Limit("run a", Rules(money=10_000)))
    shares = Shares("a", 1, ledger.rules, lambda _, __: 0, checkpoints=disk)
    for now_s in (1.0, 1.5):
        charge = Charge(["run a"], money=100)
        assert not shares.enter(now_s, charge)
        shares.taken(now_s, ledger.apply(int(now_s * 1000), shares.next_take(now_s)))
        shares.leave(now_s + 0.5, charge, money=100)
    assert disk.held["run a", 0] > 200
    assert shares.due_s < 2.0 + IDLE_S, "the next renewal comes before the lease counts as idle"
    shares.next_take(shares.due_s)
    assert disk.held["run a", 0] == 200


def test_large_reservations_leave_the_rest_of_a_budget_to_other_nodes() -> None:
    ledger = Ledger()
    ledger.apply(0, Limit("run a", Rules(money=5000)))
    shares = Shares("a", 1, ledger.rules, lambda _, __: 0)
    charge = Charge(["run a"], money=960)
    shares.enter(1.0, charge)
    for now_s in (1.0, 1.25):
        shares.taken(now_s, ledger.apply(1000, shares.next_take(now_s)))
    (period,) = ledger.get("run a").periods.values()
    assert period.held() < 1100
    shares.leave(2.0, charge, money=3)
    assert shares.due_s < 2.1
    ledger.apply(2100, shares.next_take(2.1))
    assert period.held() < 30


def test_a_burst_of_small_reservations_needs_no_further_lease() -> None:
    ledger = Ledger()
    ledger.apply(0, Limit("run a", Rules(money=100_000)))
    shares = Shares("a", 1, ledger.rules, lambda _, __: 0)
    shares.enter(1.0, Charge(["run a"], money=10))
    shares.taken(1.0, ledger.apply(1000, shares.next_take(1.0)))
    assert all(shares.enter(1.1, Charge(["run a"], money=10)) for _ in range(16))


def test_a_lease_that_is_too_small_for_the_next_request_is_left_to_other_nodes() -> None:
    ledger = Ledger()
    ledger.apply(0, Limit("run a", Rules(money=2000)))
    first, second = (Shares(name, 1, ledger.rules, lambda _, __: 0) for name in "ab")
    finished, following = (Charge(["run a"], money=1900) for _ in range(2))
    first.enter(1.0, finished)
    first.taken(1.0, ledger.apply(1000, first.next_take(1.0)))
    first.leave(1.01, finished, money=25)
    now_s = first.due_s
    assert now_s < 1.0 + IDLE_S
    first.taken(now_s, ledger.apply(int(now_s * 1000), first.next_take(now_s)))
    second.enter(now_s, following)
    assert second.taken(now_s, ledger.apply(int(now_s * 1000), second.next_take(now_s))) == ([following], [])


def test_clock_moving_back_a_day_keeps_that_days_spending() -> None:
    ledger, today = Ledger(), [7]
    ledger.apply(0, Limit("model gpt", Rules(money=1000, per="day")))
    shares = Shares("a", 1, ledger.rules, lambda _, __: today[0])
    spent = {7: 0, 8: 0}
    for now_s in range(1, 400):
        today[0] = 7 + now_s // 10 % 2
        charge = Charge(["model gpt"], money=10)
        if shares.enter(now_s, charge):
            spent[today[0]] += 10
            shares.leave(now_s, charge, money=10)
        elif (take := shares.next_take(now_s)) is not None:
            shares.taken(now_s, ledger.apply(now_s * 1000, take))
            shares.leave(now_s, charge)
    assert spent == {7: 1000, 8: 1000}


def test_call_queued_behind_a_rejected_call_gets_a_lease() -> None:
    ledger = Ledger()
    ledger.apply(0, Limit("run a", Rules(money=1000)))
    shares = Shares("a", 1, ledger.rules, lambda _, __: 0)
    small, large, behind = (Charge(["run a"], money=money) for money in (600, 900, 300))
    assert not shares.enter(1.0, small)
    first = shares.next_take(1.0)
    assert first is not None
    assert shares.taken(1.1, ledger.apply(1100, first)) == ([small], [])
    shares.leave(1.2, small, money=600)
    assert not shares.enter(1.3, large)
    assert not shares.enter(1.3, behind)
    now_s, freed, refused = 1.3, [], []
    while shares.waiting:
        assert shares.due_s < 60, "calls are waiting but no lease request is scheduled"
        now_s = max(now_s, shares.due_s)
        take = shares.next_take(now_s)
        more, spent = shares.taken(now_s, ledger.apply(int(now_s * 1000), take)) if take else (shares.look(now_s), [])
        freed, refused = [*freed, *more], [*refused, *spent]
    assert (freed, refused) == ([behind], [large])
