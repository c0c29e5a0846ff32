"""Every workload meets every fault, all on one mesh. The tests share it, so each also checks the earlier runs again.

In `make acceptance`, each fault meets a third of the workloads. `make exhaustive` has the full cross.
"""

import copy
import json
import math
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from itertools import cycle

import psutil
import pytest

from tests.acceptance.runs import checker
from tests.acceptance.runs.project.script import EXAMPLES
from tests.acceptance.runs.vendor import Charge
from tests.acceptance.runs.world import AMPLE_CENTS, EVALUATION, Fault, Workload, running_world, workloads_of
from tests.support.internals import process_id
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

RESPONSES_BEFORE_FAULT = 8


@pytest.fixture(scope="module")
def world():
    with running_world() as world:
        yield world


def with_workloads(third):
    """Run a test with one third of the workloads, numbered from 0, and as an exhaustive variant with all of them."""
    parts = [
        pytest.param(slice(third, None, 3), id="a third"),
        pytest.param(slice(None), id="all", marks=pytest.mark.exhaustive),
    ]
    return pytest.mark.parametrize("part", parts)


def start_all(world, part, budget_cents):
    """Submit a part of the workloads, and return the runs once each has stored some responses and waits for more."""
    runs = []
    for workload, node in zip(world.workloads[part], cycle(world.cluster.names)):
        world.vendor.hold_after[world.next_name(workload)] = RESPONSES_BEFORE_FAULT
        runs.append(world.submit(node, workload, budget_cents))
    assert all(run.id for run in runs)
    for run in runs:
        wait_until(lambda run=run: world.vendor.is_holding(run.payer), f"requests of {run.name}")
        world.note("the vendor holds a request of", run.name)
    time.sleep(checker.DURABLE_S)  # the checker expects only responses of this age to survive
    return runs


def finish(world):
    world.vendor.hold_after.clear()
    found = checker.check(world)
    assert not found, "\n".join(f"{rule}: {evidence}" for rule, evidence in found)


def statuses_of(world, runs):
    statuses = checker.settle(world)
    return {run.name: {one["status"] for one in statuses[run]} for run in runs}


def test_a_new_kind_joins_the_matrix(world):
    assert Workload("sum", "sum") in workloads_of(["sum"])
    assert {"evaluation", "map", "optimization", "selection", "job", "sweep"} <= {one.kind for one in world.workloads}


@with_workloads(third=0)
def test_cancel(world, part):
    runs = start_all(world, part, AMPLE_CENTS)
    with ThreadPoolExecutor(len(runs)) as pool:
        assert all(
            pool.map(lambda node, run: world.control(node, run, "cancel"), cycle(world.cluster.names[::-1]), runs)
        )
    time.sleep(checker.CANCEL_S)  # whatever is still alive then gets its responses, and must not go on
    finish(world)
    assert statuses_of(world, runs) == {run.name: {"cancelled"} for run in runs}


@with_workloads(third=1)
def test_used_up_budget(world, part):
    runs = [world.submit(node, one, 10) for one, node in zip(world.workloads[part], cycle(world.cluster.names))]
    assert statuses_of(world, runs) == {run.name: {"paused"} for run in runs}
    assert all(world.control(node, run, "resume", AMPLE_CENTS) for run, node in zip(runs, cycle(world.cluster.names)))
    finish(world)
    for run in runs:
        if run.workload.is_script:
            assert world.submit(world.cluster.names[0], run.workload, AMPLE_CENTS, reuses=run).id
    finish(world)


@pytest.mark.exhaustive
def test_one_node_restarts(world):
    start_all(world, slice(None), AMPLE_CENTS)
    with world.fault("kill", leader := world.cluster.leader()):
        world.cluster.restart(leader)
    finish(world)


@with_workloads(third=2)
def test_all_nodes_restart(world, part):
    start_all(world, part, AMPLE_CENTS)
    world.restart_all()
    finish(world)


def test_nodes_freeze_after_a_last_request_and_are_killed(world):
    run = world.submit(world.cluster.names[0], Workload("job", "requests"), AMPLE_CENTS)
    wait_until(lambda: len(checker.charges_of(world, run)) == EXAMPLES, "the last request")
    with world.fault("freeze"):  # before they release the unused part of their leases
        for node in world.cluster.names:
            psutil.Process(process_id(world.cluster, node)).suspend()
        time.sleep(checker.DURABLE_S + 1)
    world.restart_all()
    finish(world)


@with_workloads(third=0)
def test_one_host_is_absent(world, part):
    runs = start_all(world, part, None)
    present, _, absent = world.cluster.names
    with world.fault("kill", absent):
        world.cluster.kill(absent)
    world.vendor.hold_after.clear()
    statuses = statuses_of(world, runs)
    world.push(present)
    world.write(present, 1)
    world.cluster.restart(absent)  # before any assertion, because the later tests need it
    assert statuses == {run.name: {"done"} for run in runs}
    assert world.pushes[-1]
    assert world.writes
    finish(world)


def test_retries_are_cancelled_and_taken_over(world):
    node = world.cluster.names[0]
    cancelled, orphaned, moved = runs = [world.submit(node, EVALUATION, is_flagged=True) for _ in range(3)]
    checker.settle(world)
    for run in runs:
        world.vendor.hold_after[run.payer] = world.vendor.counts[run.payer] + 3
        assert world.retry(node, run)
        wait_until(lambda run=run: world.vendor.is_holding(run.payer), f"the retry of {run.name}")
    time.sleep(checker.DURABLE_S)
    assert world.control(node, cancelled, "cancel")
    owner = world.statuses(node)[orphaned][0]["owner"]
    other = next(one for one in world.cluster.names if one != owner)
    with world.fault("kill", owner):
        world.cluster.kill(owner)
        wait_until(lambda: world.control(other, orphaned, "cancel"), "the cancellation")
        world.cluster.restart(owner)
    finish(world)
    statuses = world.statuses(node)
    assert [statuses[run][0]["failed"] for run in (cancelled, orphaned, moved)] == [5, 5, 0]


def test_the_checker_catches_planted_violations(world):
    node, job = world.cluster.names[0], Workload("job", "requests")
    run, deleted = world.submit(node, job, 30), world.submit(node, job)
    finish(world)
    reports = checker.collect(world)

    def rules():
        return {rule for rule, _ in checker.violations(world, reports)}

    def rules_if(owner, **changes):
        with pytest.MonkeyPatch.context() as patch:
            for name, value in changes.items():
                patch.setattr(owner, name, value)
            return rules()

    report, bill, now = reports[node], world.vendor.bill, time.monotonic()
    first, *_ = checker.charges_of(world, run)
    repeated = Charge(run.payer, first.prompt, 1.0, now)
    paused = report.statuses | {run: [report.statuses[run][0] | {"status": "paused"}]}
    assert rules_if(run, budgets=[(0.0, 23)]) == {"over budget"}
    assert rules_if(run, acknowledged={"cancel": first.at - checker.CANCEL_S}) == {"spends after its end"}
    assert rules_if(run, acknowledged={"delete": now}) == {"not deleted"}
    assert rules_if(run, reuses=copy.copy(run)) == {"reuse pays"}
    assert rules_if(world.vendor, bill=[*bill, repeated]) == {"paid again", "spend is hidden"}
    assert rules_if(world.vendor, bill=[one for one in bill if one is not first]) == {"spend is inflated"}
    assert rules_if(world, writes=[(10**6, 1)]) == {"lost write"}
    assert rules_if(world, pushes=["another version"]) == {"lost push"}
    assert rules_if(report, outcomes={run.id: {"answers": []}}) == {"wrong result"}
    assert rules_if(report, figures={run.id: {"rows": (53, 90, 30), "summary": (80, 60, 0)}}) == {
        "summary differs from rows"
    }
    assert rules_if(report, statuses=paused) == {"nodes disagree", "does not finish"}
    assert rules_if(report, spend=report.spend | {run.id: (0.0, 0.0)}) == {"reports differ"}
    assert rules_if(report, log="Traceback (most recent call last):") == {"traceback"}
    yesterday = datetime.now(UTC) - timedelta(days=1)  # before any real fault or stall that could excuse it
    death = json.dumps({"event": "node-2 died, or can't be reached", "timestamp": yesterday.isoformat()})
    cut = Fault("cut", -math.inf, node="node-3", bystanders={run})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world, "faults", [*world.faults, cut])
        assert rules_if(report, log=death) == {"bystander declared dead"}
        patch.setattr(run, "budgets", [])
        assert "bystander pays again" not in rules_if(world.vendor, bill=[*bill, repeated])
        patch.setattr(first, "source", "another host")
        assert "bystander pays again" in rules_if(world.vendor, bill=[*bill, repeated])
        cut.node = "node-2"
        assert rules_if(report, log=death) == set()
    assert [rule for rule, _ in checker.needless_stops(world, deleted, paused[run])] == ["needlessly paused"]
    assert world.post(node, f"{deleted.route}/delete", {})  # which the history does not record
    reports = checker.collect(world)
    assert rules() == {"lost run"}
