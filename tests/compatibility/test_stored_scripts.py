"""A release's state format 6, encrypted variables and `exec` runs open whole."""

import json

import msgspec
import pytest

from consensus.selection.agreement import Proof
from consensus.selection.candidates import MAX_DEMO_BYTES
from meshnode.optimization.demos import of_proof
from tests.compatibility.releases import RELEASES, copy_of, load_runs
from tests.compatibility.scripts_store import (
    DOTENV,
    EXPORTED,
    VARIABLES,
    deploy_app,
    host_in,
    results_of,
    rounds_of,
    run_exec,
)
from tests.meshnode.storage.conftest import url as url

pytestmark = [pytest.mark.parametrize("release", RELEASES[RELEASES.index("c9ffd42") :]), pytest.mark.sweep]


@pytest.fixture
def folder(release, url, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", url)
    folder = copy_of(release, "scripts", url, tmp_path)
    load_runs(folder, url)
    return folder


@pytest.fixture
def expected(folder):
    return json.loads((folder / "told.json").read_text())


@pytest.mark.real_workers
async def test_the_state_is_whole_and_a_resumed_job_gets_its_settings_and_its_child(folder, expected, tmp_path):
    async with host_in(folder, tmp_path) as node:
        values = {name: await node.variables.get(name, consistency="linearizable") for name in VARIABLES}
        assert repr(values) == repr(VARIABLES)  # also the order of keys, and 2.0 as a float
        assert rounds_of(node) == expected["rounds"]
        assert max(expected["rounds"].values()) > MAX_DEMO_BYTES

        job, child = await node.jobs.get("parent"), await node.detached.get("child")
        assert node.mesh.state.machine.runs.payers[child.id] == (job.id,)
        assert (await job.stored.project()).sealed
        await node.variables.set("may_succeed", True)
        await deploy_app(node)
        await job.resume()
        assert await results_of(job) == expected["results"] * 2
        assert expected["results"] == [f"RESULT {child.id} 100.0 {EXPORTED[::-1]} {DOTENV[::-1]}"]
        assert job.status == "done"


def test_a_proof_with_a_large_demo_verifies(expected):
    assert of_proof(msgspec.convert(expected["proof"], Proof)).digest == expected["digest"]


@pytest.mark.parametrize("name", ["in-place", "last"])
def test_an_exec_run_replays_without_its_server(expected, tmp_path, name):
    assert len(expected["output"].split()) == 2
    assert run_exec(tmp_path, expected["base"], "--reuse", name) == expected["output"]
