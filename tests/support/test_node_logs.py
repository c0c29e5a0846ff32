"""The check that fails a test when a node logs an internal error."""

from __future__ import annotations

import pytest

from tests.e2e.conftest import Cluster
from tests.support.node_logs import NODE_LOGS, SYMPTOMS, NodeLogs


@pytest.mark.parametrize("symptom", SYMPTOMS)
def test_an_expected_error_is_allowed_for_one_test_only(symptom):
    logs = NodeLogs()
    logs.expect("on purpose")
    logs.check([f"{symptom} on purpose", "joined"])
    with pytest.raises(AssertionError, match="1 internal errors"):
        logs.check([f"{symptom} on purpose", "joined"])


def test_an_error_logged_before_a_restart_is_reported_once(tmp_path):
    cluster = Cluster(tmp_path)
    try:
        node = cluster.start("a", app=None)
        node.kill()
        with node.log.open("a") as log:
            log.write('{"event": "task crashed"}\n')
        cluster.launch("a", app=None)
    finally:
        cluster.close()
    with pytest.raises(AssertionError, match=r"a\.log: .*task crashed"):
        NODE_LOGS.check()
    NODE_LOGS.check()
