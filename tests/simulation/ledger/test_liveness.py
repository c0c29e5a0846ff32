"""A request that fits its token limits is admitted within two windows, and any other is rejected immediately."""

from __future__ import annotations

import os
import random

import pytest

from consensus.machines.ledger import WINDOW_MS, Ledger, Limit, Rules
from meshnode.models.limits import leases
from meshnode.models.limits.leases import Charge
from meshnode.models.limits.turns import TicketQueue
from tests.simulation.ledger.world import World

SEEDS = int(os.environ.get("SEEDS", "8"))
PARTS = max(2, SEEDS // 100)  # so that each stays within the time limit of a test
LIMIT = 30_000
TWO_WINDOWS_S = 2 * WINDOW_MS / 1000
MODEL, USER = "model gpt", "user alice"


def violation(seed: int) -> str | None:
    """Submit one request amid small ones on all nodes. Its time counts from when it heads its node's queue."""
    rng = random.Random(seed)
    rules = Rules(
        tokens=LIMIT, requests=rng.choice((0, 300)), parallel=rng.choice((0, 20)), money=rng.choice((0, 10**9))
    )
    world = World(seed, rules, nodes=rng.randint(1, 4), faults=False)
    world.ledger.apply(0, Limit(USER, Rules(tokens=rng.choice((0, LIMIT)))))
    world.excess_tokens = rng.choice((0, 30))
    node, at_s = rng.choice(world.nodes), rng.uniform(1, 70)
    fits = Charge([MODEL, USER], rng.choice((LIMIT, rng.randint(1, LIMIT))), 100)
    too_large = Charge([MODEL, USER], LIMIT + 1)
    ahead: list[Charge] = []
    world.at(at_s, lambda: (ahead.extend(node.shares.waiting), node.submit(too_large), node.submit(fits)))
    world.run(at_s + 2 * TWO_WINDOWS_S, calls_s=rng.choice((0.2, 2, 5)))
    if world.rejected_s != {too_large: at_s}:
        return f"rejections at {list(world.rejected_s.values())}, expected one at {at_s}"
    if any(charge not in world.admitted_s for charge in (*ahead, fits)):
        return f"{fits.tokens} tokens were never admitted"
    waited_s = world.admitted_s[fits] - max([at_s, *map(world.admitted_s.__getitem__, ahead)])
    return f"{fits.tokens} tokens waited {waited_s:.0f} s" if waited_s > TWO_WINDOWS_S else world.broken()


@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.sweep
def test_request_is_admitted_within_two_windows_or_rejected_immediately(part: int) -> None:
    assert {seed: found for seed in range(part, SEEDS, PARTS) if (found := violation(seed))} == {}


@pytest.mark.parametrize(
    ("owner", "name", "mutant"), [(TicketQueue, "must_yield", lambda *_: False), (Ledger, "can_grant", lambda *_: True)]
)
@pytest.mark.sweep
def test_simulation_detects_starvation(
    owner: object, name: str, mutant: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, name, mutant)
    assert any(map(violation, range(40)))


def test_debt_above_the_limit_delays_the_next_request_by_two_windows_at_most() -> None:
    world = World(1, Rules(tokens=LIMIT), nodes=1, faults=False)
    world.excess_tokens = 10 * LIMIT
    later = Charge([MODEL], LIMIT)
    world.nodes[0].submit(Charge([MODEL], 100))
    world.at(10, lambda: world.nodes[0].submit(later))
    world.run(10 + TWO_WINDOWS_S, calls_s=1e-9)
    assert world.admitted_s[later] > leases.DEBT_S


def test_lowering_a_limit_rejects_queued_requests_that_no_longer_fit() -> None:
    world = World(1, Rules(tokens=LIMIT), nodes=1, faults=False)
    first, certain, uncertain = Charge([MODEL], 20_000), Charge([MODEL], 20_000), Charge([MODEL], 12_000, least=8000)
    for charge in (first, certain, uncertain):
        world.nodes[0].submit(charge)
    world.at(10, lambda: world.ledger.apply(world.log_ms, Limit(MODEL, Rules(tokens=10_000))))
    world.run(TWO_WINDOWS_S, calls_s=1e-9)
    assert 10 <= world.rejected_s[certain] < 12
    assert uncertain in world.admitted_s


def test_user_at_their_limit_does_not_delay_others() -> None:
    world = World(1, Rules(tokens=10 * LIMIT), nodes=1, faults=False)
    world.ledger.apply(0, Limit(USER, Rules(tokens=LIMIT)))
    for _ in range(10):
        world.nodes[0].submit(Charge([MODEL, USER], 20_000))
    other = Charge([MODEL], 50_000)
    world.at(30, lambda: world.nodes[0].submit(other))
    world.run(32, calls_s=1e-9)
    assert other in world.admitted_s


@pytest.mark.parametrize("tokens", [400, 1000, 5000])
@pytest.mark.sweep
def test_saturated_limit_is_used_and_shared(tokens: int) -> None:
    world = World(1, Rules(tokens=LIMIT), nodes=4, faults=False)
    queues = [[Charge([MODEL], tokens) for _ in range(3 * LIMIT // tokens)] for _ in world.nodes]
    for node, queue in zip(world.nodes, queues, strict=True):
        for charge in queue:
            node.submit(charge)
    world.run(300, calls_s=1e-9)
    shares = [sum(tokens for charge in queue if charge in world.admitted_s) / (5 * LIMIT) for queue in queues]
    assert sum(shares) > 0.8
    assert min(shares) > 0.1
