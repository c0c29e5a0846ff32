"""A request's share of a budget depends little on which node sizes its requests first."""

import pytest

from meshnode.models.limits.output_sizing import Room

BUDGET = 48_000_000


def shares_in_turn(requests_by_node):
    """Return the share of each request, if every node sees the leases of the nodes before it."""
    shares = []
    for requests in requests_by_node:
        own = []
        for running in range(requests):
            free = BUDGET - sum(shares) - sum(own)
            room = Room("run r", BUDGET, free, sum(own), running, len(requests_by_node))
            own.append(room.share(requests - running))
        shares += own
    return shares


@pytest.mark.parametrize("requests_by_node", [(16, 16), (10, 10, 10), (4, 4, 4, 4, 4), (6, 5, 4, 4, 1)], ids=str)
def test_the_last_node_gets_about_the_shares_of_a_single_node(requests_by_node):
    alone = shares_in_turn([sum(requests_by_node)])
    assert min(shares_in_turn(requests_by_node)) >= 0.85 * min(alone)


@pytest.mark.parametrize("waiting", [1, 4, 32, 100])
@pytest.mark.parametrize("free", [BUDGET // 2, BUDGET // 100])
def test_all_waiting_requests_fit_beside_large_leases_of_other_nodes(free, waiting):
    room = Room("run r", BUDGET, free, reserved=0, running=0, nodes=3)
    assert 0 < waiting * room.share(waiting) < free


def test_a_spent_budget_has_no_shares():
    assert Room("run r", left=0, free=0, reserved=0, running=0, nodes=3).share(1) == 0
