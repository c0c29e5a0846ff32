"""One member's trouble never harms the others.

The rule: a member that stayed up and connected is never declared dead by another such member.
"""

import math
import os

import pytest
from msgspec.structs import replace

from meshnode.cluster.membership.member_view import MemberView
from meshnode.cluster.membership.messages import Dead, Gossip, Suspect, encode
from tests.simulation.membership import Cluster, make_record
from tests.simulation.membership_measures import FalseDeaths, cluster_of
from tests.simulation.network import Faults

SEEDS = int(os.environ.get("SEEDS", "14"))
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
TROUBLES = ("cut", "cannot send", "cannot receive", "some links", "freeze", "suspend", "restart")
LONGEST_S = 600
HEALING_S = 90


def disturb(cluster, member, others, trouble, seconds):
    """Give one member this trouble for some time."""
    network, rng = cluster.network, cluster.rng
    outgoing = [(member.address, other.address) for other in others]
    incoming = [link[::-1] for link in outgoing]
    network.cuts |= {
        "cannot send": {*outgoing},
        "cannot receive": {*incoming},
        "some links": {link for link in outgoing + incoming if rng.random() < 0.6},
        "freeze": set(),
    }.get(trouble, {*outgoing, *incoming})
    if trouble == "freeze":
        cluster.stall(member, seconds)
    elif trouble == "suspend":  # a laptop loses its network, and sleeps until it has another
        awake_s = rng.uniform(0, min(seconds, 40))
        cluster.clock.call_later(awake_s, lambda: cluster.stall(member, seconds - awake_s))
    elif trouble == "restart":  # it starts before its network, so it finds none of its stored peers
        cluster.kill(member)
        cluster.run(down_s := rng.uniform(0, seconds))
        seconds -= down_s
        member = cluster.start(replace(make_record(member.name, started=90_000), role=member.core.me.role))
        for other in others:
            cluster.perform(member, member.swim.expect(other.swim.alive(other.node_id)))
    cluster.run(seconds)
    network.cuts.clear()


def false_deaths(seed, trouble=None, seconds=None):
    """Return how often a bystander declares another one dead. The mesh must also heal."""
    cluster = Cluster(seed=seed)
    rng, trouble = cluster.rng, trouble or TROUBLES[seed % len(TROUBLES)]
    cluster.network.faults = Faults(loss=rng.choice([0, 0, 0.02]), reorder=0.1, duplication=0.02)
    others = cluster.warm(rng.choice([2, 3, 3, 4, 4, 7, 16]))
    member = cluster.start(replace(make_record("troubled"), role=rng.choice(["node", "client"])))
    cluster.join(member, others[0])
    cluster.run(rng.uniform(5, 10))
    false = FalseDeaths(cluster, [member])
    disturb(cluster, member, others, trouble, seconds or math.exp(rng.uniform(0, math.log(LONGEST_S))))
    for _ in range(HEALING_S // 15):
        cluster.run(15)  # longer than a small mesh's longest suspicion
        if cluster.all_agree():
            return false.between_healthy
    raise AssertionError(f"the mesh has not healed after {trouble!r}")


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_bystanders_never_declare_each_other_dead(seed):
    assert false_deaths(seed) == 0


@pytest.mark.parametrize("seconds", [12, 18, 30, 45, 60, 120])
def test_a_member_returns_with_queued_claims(seconds):
    assert [false_deaths(seed, "cut", seconds) for seed in range(2)] == [0, 0]


def test_the_rule_notices_members_that_believe_every_report(monkeypatch):
    def believe(view, update, known, claim):
        view._set_state(known, "dead", claim.incarnation, update)

    monkeypatch.setattr(MemberView, "_on_death_report", believe)
    assert any(false_deaths(seed, "cut", 30) for seed in range(10))


@pytest.mark.parametrize("count", [5, 40])
@pytest.mark.parametrize("claims", [[Dead], [Suspect, Dead]], ids=["dead", "suspect-dead"])
def test_a_member_without_datagrams_refutes_rumors_over_its_connection(count, claims):
    cluster, (accused, *others) = cluster_of(count)
    for other in others:
        for link in ((accused.address, other.address), (other.address, accused.address)):
            cluster.network.link_faults[link] = Faults(loss=1.0)
    false = FalseDeaths(cluster)
    updates = [encode(kind(accused.node_id, accused.core.me.incarnation, by)) for by in "xyz" for kind in claims]
    cluster.perform(others[0], others[0].swim.step(Gossip("x", updates), "x:7700"))
    cluster.run(20)
    assert false.between_healthy == 0
