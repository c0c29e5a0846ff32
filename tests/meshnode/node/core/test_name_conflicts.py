"""A second node with a name in use is reported and gets no calls, whereas a restarted one gets its name back."""

import pytest
from structlog.testing import capture_logs

from tests.meshnode.nodes import Nodes
from tests.support.waiting import until


@pytest.fixture
async def mesh():
    nodes = Nodes("lan")
    await nodes.start("caller")
    yield nodes
    await nodes.close()


async def start_db(mesh, label, **settings):
    """Start a node named "db" whose handler returns `label`, and wait until the caller knows it."""
    node = await mesh.start("db", voter="never", **settings)
    mesh.running[label] = mesh.running.pop("db")
    node.dispatch.serve_user("who", lambda *_: label)
    process = (node.node_id, node.mesh.me.started)
    await until(lambda: process in {(one.node_id, one.started) for one in mesh["caller"].members()}, label)
    return node


async def test_calls_stay_with_the_first_node_and_all_report_the_conflict(mesh):
    caller = mesh["caller"]
    first = await start_db(mesh, "first")
    with capture_logs() as logs:
        second = await start_db(mesh, "second")
        await until(lambda: all("name_conflicts" in one.status() for one in (caller, first, second)), "the reports")
    assert sum("have the name 'db'" in entry["event"] for entry in logs) >= 3
    assert [await one.call("db", "who") for one in (caller, first, second)] == ["first"] * 3
    assert await caller.call(second.node_id, "who") == "second"
    assert [one.health()["name"]["status"] for one in (first, second)] == ["degraded"] * 2
    assert "name" not in caller.health()

    await mesh.running.pop("first").stop()
    await until(lambda: "name_conflicts" not in caller.status(), "the end of the conflict")
    assert await caller.call("db", "who") == "second"


async def test_the_first_call_after_a_namesake_or_a_caller_arrives_reaches_the_first_node(mesh, monkeypatch):
    monkeypatch.setattr("meshnode.node.core.name_conflicts.CHECK_S", 30)
    await start_db(mesh, "first")
    await start_db(mesh, "second")
    assert await mesh["caller"].call("db", "who") == "first"
    late = await mesh.start("late", role="client")
    assert await late.call("db", "who") == "first"


@pytest.mark.parametrize("has_data_dir", [False, True])
async def test_a_restarted_node_gets_the_next_call(mesh, tmp_path, has_data_dir):
    data_dir = tmp_path / "db" if has_data_dir else None
    await start_db(mesh, "first", data_dir=data_dir)
    await mesh.crash("first")
    with capture_logs() as logs:
        await start_db(mesh, "second", data_dir=data_dir)
        assert await mesh["caller"].call("db", "who") == "second"
    assert not [entry for entry in logs if "have the name" in entry["event"]]
    assert "name_conflicts" not in mesh["caller"].status()


async def test_a_client_never_takes_the_name_of_a_node(mesh):
    await start_db(mesh, "older client", role="client")
    await start_db(mesh, "node")
    await start_db(mesh, "newer client", role="client")
    assert await mesh["caller"].call("db", "who") == "node"
