"""Formatting of status values."""

from click.testing import CliRunner

from meshnode.cli.monitoring import status
from meshnode.cli.monitoring.status import _plain, details


def test_nested_values_omit_brackets_and_empty_items():
    security = {"encrypted": True, "keys": ["d59c479f"], "revoked": [], "certificates": False}
    assert _plain(security) == "encrypted True, keys d59c479f"
    assert _plain({}) is None


def test_durations_have_three_significant_digits():
    assert (
        details({"status": "ok", "slowest_sync_s": 0.02244404000157374, "open": 99}) == "slowest_sync_s=0.0224, open=99"
    )


def test_departed_clients_are_omitted_and_load_is_capped(monkeypatch):
    def member(name, role, state, busy=0):
        identity = {"address": "127.0.0.1:1", "node_id": name, "tags": {}}
        return {"name": name, "role": role, "state": state, "slots": 8, "busy": busy, **identity}

    clients = [member("script", "client", "left"), member("notebook", "client", "dead")]
    nodes = [member("a", "node", "alive", 9), member("b", "node", "dead", 3)]
    monkeypatch.setattr(status, "get", lambda _node, _path: [*nodes, *clients])
    output = CliRunner().invoke(status.members, []).output
    assert "omitted 2 departed clients" in output
    assert not {"script", "notebook"} & set(output.split())
    loads = {line.split()[0]: line.split()[4] for line in output.splitlines() if "127.0.0.1" in line}
    assert loads == {"a": "8/8", "b": "-"}


def test_a_node_without_a_leader_promises_no_tolerance():
    assert status._overview({"leader": None, "failure_tolerance": 1})["failure_tolerance"] == "unknown"
    assert status._overview({"leader": "aa", "failure_tolerance": 1})["failure_tolerance"] == 1


def test_only_a_live_member_has_a_round_trip(monkeypatch):
    member = {"name": "a", "role": "node", "address": "127.0.0.1:1", "node_id": "a", "tags": {}, "round_trip_s": 0.0125}
    monkeypatch.setattr(status, "get", lambda _node, _path: [member | {"state": one} for one in ("alive", "dead")])
    *_, alive, dead = CliRunner().invoke(status.members, []).output.splitlines()
    assert "12.5 ms" in alive
    assert "12.5 ms" not in dead


def test_a_node_without_a_leader_does_not_claim_that_no_voter_is_down():
    def shown(leader, down):
        overview = status._overview({"leader": leader, "voters_down": down})
        return status._named("voters_down", overview["voters_down"], {})

    assert shown(None, []) == "unknown"
    assert shown(None, ["b", "c"]) == "b, c"
    assert shown("aa", []) == "none"
