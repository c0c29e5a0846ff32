"""Clients do not wait for the connections to a silent host to time out. `benchmarks.consensus.clients` times this."""

import pytest

from tests.netns.writing_clients import CLIENTS, silence_leader

pytestmark = [pytest.mark.netns, pytest.mark.xdist_group("netns")]


def test_relayed_clients_leave_a_silent_leader_and_write_again(tmp_path):
    results, log = silence_leader(tmp_path)
    assert [len(result["write_s"]) for result in results.values()] == [CLIENTS, CLIENTS]
    assert log.count("moving to another") >= CLIENTS
    assert "lost the relay" not in log
