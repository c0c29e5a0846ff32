"""Ecosystems on a real node, each role in a real process."""

from __future__ import annotations

import asyncio
import os
import signal

import pytest

import meshnode
from meshnode.errors import AppError, MeshError
from meshnode.node.blocking.client import BlockingMesh
from meshnode.programs.app import load_app
from meshnode.workers.deploy.reload import reload
from tests.support.waiting import until

APP = """
import os, time
import meshnode

app = meshnode.App()

async def answer(inputs, session):
    if inputs.get("die"):
        os._exit(3)
    first = await session.roles.first(wait=inputs.get("wait", 0))
    second = await session.roles.second()
    return {"said": "BEFORE", "pids": [os.getpid(), first["pid"], second["pid"]]}

def tell(inputs):
    time.sleep(inputs.get("wait", 0))
    return {"pid": os.getpid()}

app.add(meshnode.ecosystem(
    "together", coordinator=answer, first=tell, second=tell, strategy="one_for_all", restarts=1, within_s=300
))
"""


@pytest.fixture
def app(tmp_path):
    (tmp_path / "roles_app.py").write_text(APP)
    return load_app(f"{tmp_path}/roles_app.py:app")


def node_of(app, **settings):
    return meshnode.Node(meshnode.Config(port=0, http=False, worker_threads=2, **settings), app=app)


def states(node):
    return [one["state"] for one in node.ecosystems.describe()]


async def test_roles_restart_together_and_cool_down_after_repeated_crashes(app, tmp_path):
    async with node_of(app) as node:
        before = (await node.ecosystems.call("together", {}))["pids"]
        assert len({*before, os.getpid()}) == 4

        # A reload reaches the roles, and the call in flight completes.
        in_flight = asyncio.ensure_future(node.ecosystems.call("together", {"wait": 0.5}))
        (tmp_path / "roles_app.py").write_text(APP.replace("BEFORE", "AFTER"))
        await reload(node.mesh)
        assert (await in_flight)["said"] in ("BEFORE", "AFTER")

        def pids():
            return {one["role"]: one["pids"] for one in node.ecosystems.describe()}

        await until(lambda: all(len(one) == 1 and one[0] not in before for one in pids().values()), "new processes")
        changed = await node.ecosystems.call("together", {})
        assert changed["said"] == "AFTER"

        # One exit restarts all roles, and the interrupted work is retried.
        busy = asyncio.ensure_future(node.ecosystems.call("together", {"wait": 0.5}))
        await until(lambda: node.ecosystems.describe()[1]["busy"], "a role at work")
        os.kill(changed["pids"][1], signal.SIGKILL)
        again = await busy
        assert set(again["pids"]).isdisjoint(changed["pids"])
        assert [one["restarts"] for one in node.ecosystems.describe()] == [0, 1, 0]

        # Another exit exceeds the restart limit, which is reported.
        os.kill(again["pids"][1], signal.SIGKILL)
        await until(lambda: states(node) == ["resting"] * 3, "the ecosystem's cooldown")
        assert node.ecosystems.health()["status"] == "degraded"
        assert "2 times within 300 s" in node.ecosystems.describe()[0]["trouble"]
        with pytest.raises(meshnode.InvalidInput, match="no live node is named 'nobody'"):
            await node.ecosystems.restart("together", node="nobody")
        assert await node.ecosystems.restart("together") == {
            node.name: ["together.coordinator", "together.first", "together.second"]
        }
        assert (await node.ecosystems.call("together", {}))["said"] == "AFTER"
        assert node.ecosystems.health()["status"] == "ok"


async def test_a_client_runs_its_own_app_if_nobody_else_does_and_a_handler_call_reaches_it(app):
    async with node_of(app, role="client", workers=0) as node:
        assert (await node.ecosystems.call("together", {}))["pids"] == [os.getpid()] * 3  # threads of this process
        assert (await node.call(node.name, "together", {}))["said"] == "BEFORE"
        with pytest.raises(MeshError, match="inputs must be a mapping by name, not a list"):
            await node.call(node.name, "together", [])


def test_blocking_api_calls_inspects_and_restarts(app):
    with BlockingMesh(meshnode.Config(port=0, http=False, workers=1, worker_threads=2), app) as mesh:
        assert mesh.ecosystems.call("together", {})["said"] == "BEFORE"
        (first, *_) = mesh.ecosystems.status()
        assert (first["role"], first["state"], first["calls"]) == ("together.coordinator", "up", 1)
        assert mesh.ecosystems.restart("together.first") == {mesh.me.name: ["together.first"]}
        assert mesh.ecosystems.call("together", {})["said"] == "BEFORE"


def none(inputs, session=None):
    return {}


def nothing():
    return {}


@pytest.mark.parametrize(
    ("declare", "said"),
    [
        (lambda: meshnode.ecosystem("e", processor=none), "has no coordinator"),
        (lambda: meshnode.ecosystem("e", coordinator=none, strategy="all"), "one of 'one_for_one'"),
        (lambda: meshnode.ecosystem("e", coordinator=none, restarts=-1), "restarts must be 0 or more"),
        (lambda: meshnode.ecosystem("e", coordinator=none, _x=none), "a role's name must be a letter"),
        (lambda: meshnode.role(3), "not a int"),
        (lambda: meshnode.role(nothing), r"must take \(inputs\) or \(inputs, session\)"),
        (lambda: meshnode.role(none, timeout_s=0), "timeout_s must be above 0"),
        (lambda: meshnode.App().add(none), "takes the result of meshnode.ecosystem"),
        (lambda: meshnode.App().add(meshnode.ecosystem("e", coordinator="qa")), "no program 'qa' is declared above"),
        (lambda: meshnode.ecosystem("a.b", coordinator=none), "a name must be a letter"),
    ],
)
def test_a_bad_declaration_is_refused_with_its_reason(declare, said):
    with pytest.raises(AppError, match=said):
        declare()
