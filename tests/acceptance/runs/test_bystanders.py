"""One member loses its network and returns, while jobs on the others wait for the vendor."""

import time

import pytest

from tests.acceptance.runs import checker
from tests.acceptance.runs.network import CLIENT, HOSTS, USERS, Network
from tests.acceptance.runs.world import AMPLE_CENTS, PLAIN_JOB, running_world
from tests.netns.conftest import in_lab
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(400)

CUT_S = 22.0  # long enough for the member to declare the others dead, and too short for its gossip to end


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with (
        in_lab(tmp_path_factory.mktemp("hosts"), "lan", tuple(HOSTS.values())) as lab,
        (network := Network(lab)).inside(USERS),
        running_world(network=network) as world,
    ):
        yield world


def all_alive(world):
    views = [world.cluster.get(node, "/members") for node in world.cluster.names]
    return all([one["state"] for one in view if one["state"] != "left"] == ["alive"] * 4 for view in views)


@pytest.mark.parametrize("troubled", [CLIENT, "standby"])
def test_a_returning_member_costs_the_others_nothing(world, troubled):
    node = world.cluster.names[0]
    world.vendor.hold_after[world.next_name(PLAIN_JOB)] = 4
    run = world.submit(node, PLAIN_JOB, AMPLE_CENTS)
    wait_until(lambda: world.vendor.is_holding(run.payer), "requests in flight")
    (before,) = world.statuses(node)[run]
    if troubled != CLIENT:
        (troubled,) = set(before["copies"]) - {before["owner"]}
    with world.fault("cut", troubled), world.network.cut_off(troubled, "both ways"):
        time.sleep(CUT_S)
    wait_until(lambda: all_alive(world), "the member to return")
    world.vendor.hold_after.clear()
    assert checker.check(world) == []
    assert run in world.faults[-1].bystanders
    assert world.statuses(node)[run][0]["epoch"] == before["epoch"]
