"""Membership's production core with a thousand simulated nodes."""

import pytest

from meshnode.cluster.membership.messages import DATAGRAM_BYTES, SEAL_BYTES
from tests.simulation.membership_measures import (
    cluster_of,
    cost_of_idling,
    formula_s,
    spread_one_update,
    time_one_death,
)


@pytest.mark.timeout(600)
def test_a_thousand_nodes_learn_an_update_and_a_death_in_time_at_constant_cost() -> None:
    cluster, nodes = cluster_of(1000)
    cluster.run(1)
    assert spread_one_update(cluster, nodes[0]).all <= formula_s(1000, 0)
    death = time_one_death(cluster, nodes[-1])
    assert death.all <= 17
    assert death.false == 0
    assert cluster.largest_datagram <= DATAGRAM_BYTES - SEAL_BYTES
    small, _ = cluster_of(100)
    small.run(35)  # the pauses between exchanges have grown
    cluster.run(20)  # the same, and the gossip about the death has ended
    costs = [cost_of_idling(one, list(one.nodes.values()), seconds) for one, seconds in ((small, 10), (cluster, 3))]
    assert costs[1].messages <= 1.6 * costs[0].messages
    assert costs[1].bytes <= 1.6 * costs[0].bytes
