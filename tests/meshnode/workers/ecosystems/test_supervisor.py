"""One test per Erlang supervision rule, plus random histories of random trees."""

from __future__ import annotations

import math
import os
import random
from collections import deque

import pytest

from meshnode.programs.roles import Group, Role, leaves
from meshnode.workers.ecosystems.supervisor import (
    MAX_COOLDOWN_S,
    MIN_COOLDOWN_S,
    RestartRequested,
    RoleExited,
    RoleSupervisor,
    Start,
    Started,
    Stop,
)


def group(*names, spared=(), **settings):
    roles = tuple(Role(name=name, program=name, needed=name not in spared) for name in names)
    return Group(name="e", roles=roles, **settings)


def running(tree):
    """A supervisor all of whose roles are up at 0."""
    supervisor = RoleSupervisor(tree)
    waiting = deque(supervisor.step(0.0, None))
    while waiting:
        waiting += supervisor.step(0.0, Started(waiting.popleft().role))
    return supervisor


def starts(*names):
    return [Start(f"e.{name}") for name in names]


def test_one_for_one_restarts_only_the_exited_role():
    supervisor = running(group("a", "b", "c"))
    assert supervisor.step(1.0, RoleExited("e.b", "killed")) == starts("b")


def test_rest_for_one_ends_those_declared_after_it_in_reverse_and_starts_them_in_order():
    supervisor = running(group("a", "b", "c", "d", strategy="rest_for_one"))
    assert supervisor.step(1.0, RoleExited("e.b", "killed")) == [Stop("e.d")]
    assert supervisor.step(1.1, RoleExited("e.d", "asked to")) == [Stop("e.c")]
    assert supervisor.step(1.2, RoleExited("e.c", "asked to")) == starts("b")
    assert supervisor.step(1.3, Started("e.b")) == starts("c")
    assert supervisor.step(1.4, Started("e.c")) == starts("d")


def test_one_for_all_ends_all_others_first():
    supervisor = running(group("a", "b", "c", strategy="one_for_all"))
    assert supervisor.step(1.0, RoleExited("e.b", "killed")) == [Stop("e.c")]
    assert supervisor.step(1.1, RoleExited("e.c", "asked to")) == [Stop("e.a")]
    assert supervisor.step(1.2, RoleExited("e.a", "asked to")) == starts("a")


def test_with_an_order_a_role_waits_until_those_before_it_are_up():
    supervisor = RoleSupervisor(group("a", "b", strategy="rest_for_one"))
    assert supervisor.step(0.0, None) == starts("a")
    assert supervisor.step(0.1, Started("e.a")) == starts("b")
    assert RoleSupervisor(group("a", "b")).step(0.0, None) == starts("a", "b")  # none depends on another


def test_exceeding_the_restart_limit_starts_a_cooldown():
    supervisor = running(group("a", "b", restarts=2, within_s=10.0))
    for now in (1.0, 2.0):
        supervisor.step(now, RoleExited("e.a", "killed"))
        supervisor.step(supervisor.due if supervisor.due < math.inf else now, None)
        supervisor.step(now + 0.5, Started("e.a"))
    assert supervisor.step(3.0, RoleExited("e.a", "killed")) == [Stop("e.b")]
    assert supervisor.step(3.1, RoleExited("e.b", "asked to")) == []
    assert supervisor.status("e.b").state == "resting"
    assert "3 times within 10 s" in supervisor.status("e.b").trouble
    assert supervisor.due == 3.1 + MIN_COOLDOWN_S
    assert supervisor.step(supervisor.due, None) == starts("a", "b")


def test_infrequent_restarts_are_unlimited():
    supervisor = running(group("a", "b", restarts=2, within_s=10.0))
    for now in range(0, 1000, 5):
        assert supervisor.step(float(now), RoleExited("e.a", "killed")) in ([], starts("a"))
        supervisor.step(now + 1.0, None)
        assert supervisor.step(now + 2.0, Started("e.a")) == []


def test_optional_role_cools_down_alone():
    supervisor = running(group("a", "cache", "c", spared=["cache"], restarts=1, strategy="one_for_all"))
    supervisor.step(1.0, RoleExited("e.cache", "killed"))
    assert supervisor.step(1.1, RoleExited("e.cache", "did not come up")) == []
    assert supervisor.status("e.cache").state == "resting"
    assert [supervisor.status(f"e.{name}").state for name in "ac"] == ["up", "up"]
    assert supervisor.step(1.1 + MIN_COOLDOWN_S, None) == starts("cache")


def test_failed_ecosystem_escalates_to_its_parent():
    inner = Group(name="e.b", restarts=0, roles=(Role(name="x", program="x"), Role(name="y", program="y")))
    roles = Role(name="a", program="a"), Role(name="b", group=inner), Role(name="c", program="c")
    supervisor = running(Group(name="e", roles=roles, strategy="rest_for_one"))
    assert supervisor.step(1.0, RoleExited("e.b.x", "killed")) == [Stop("e.b.y")]
    assert supervisor.step(1.1, RoleExited("e.b.y", "asked to")) == [Stop("e.c")]
    assert supervisor.step(1.2, RoleExited("e.c", "asked to")) == [Start("e.b.x"), Start("e.b.y")]
    assert supervisor.status("e.a").state == "up"


def test_manual_restart_clears_cooldown_and_replaces_roles():
    supervisor = running(group("a", "b", restarts=0))
    supervisor.step(1.0, RoleExited("e.a", "killed"))
    supervisor.step(1.0, RoleExited("e.b", "asked to"))
    assert supervisor.status("e.a").state == "resting"
    assert supervisor.step(1.5, RestartRequested("e")) == starts("a", "b")
    supervisor.step(1.6, Started("e.a"))
    assert supervisor.step(1.7, RestartRequested("e.a")) == [Stop("e.a")]
    assert supervisor.step(1.8, RoleExited("e.a", "asked to")) == starts("a")  # and nothing is counted against it


def random_group(rng, name="e", depth=0):
    roles = []
    for number in range(rng.randint(1, 4)):
        path, needed = f"{name}.r{number}", rng.random() < 0.7
        inner = random_group(rng, path, depth + 1) if depth < 2 and rng.random() < 0.25 else None
        roles.append(Role(name=f"r{number}", program="p", needed=needed, group=inner))
    strategy = rng.choice(["one_for_one", "rest_for_one", "one_for_all"])
    return Group(name=name, roles=tuple(roles), strategy=strategy, restarts=rng.randint(0, 3), within_s=20.0)


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "60"))))
def test_invariants_hold_under_random_exits(seed):
    rng = random.Random(seed)
    tree = random_group(rng)
    supervisor = RoleSupervisor(tree)
    alive = {}  # role: whether it is up, of those that have a process
    in_flight = []  # (when, event) for each pending request
    now, faults_end_at = 0.0, 120.0

    def perform(effects):
        for effect in effects:
            if isinstance(effect, Start):
                assert effect.role not in alive, "a second process"
                alive[effect.role] = False
                fails = now < faults_end_at and rng.random() < 0.2
                event = RoleExited(effect.role, "did not come up") if fails else Started(effect.role)
            else:
                assert effect.role in alive, "nothing to end"
                event = RoleExited(effect.role, "asked to")
            in_flight.append((now + rng.uniform(0.0, 1.0), event))

    perform(supervisor.step(now, None))
    while now < faults_end_at + 2 * MAX_COOLDOWN_S:
        next_end = now + rng.expovariate(0.5) if now < faults_end_at else math.inf
        due = min([supervisor.due, next_end, *(when for when, _ in in_flight)])
        if due == math.inf:
            break
        now = max(now, due)
        arrived = [one for one in in_flight if one[0] <= now]
        if arrived:
            in_flight.remove(arrived[0])
            event = arrived[0][1]
            if event.role not in alive:
                continue  # it died before that was noticed
        elif due == next_end and alive:
            event = RoleExited(rng.choice(sorted(alive)), "killed")
            in_flight[:] = [one for one in in_flight if one[1].role != event.role]
        else:
            event = None
        if isinstance(event, Started):
            alive[event.role] = True
        elif isinstance(event, RoleExited):
            del alive[event.role]
        perform(supervisor.step(now, event))
    assert alive == dict.fromkeys((path for path, _ in leaves(tree)), True)
