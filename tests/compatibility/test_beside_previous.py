"""Today's code beside processes of the previous release. tests/acceptance has the rolling upgrade under load."""

import asyncio
import subprocess
from contextlib import closing

import pytest

from consensus.machines import formats
from consensus.machines.runs import ClaimRun, ControlRun, Copy, CreateRun, ReportRun, RunSpec
from consensus.machines.sessions import Start
from consensus.machines.values import Declaration
from consensus.machines.variables import Register, Set, fenced
from meshnode import Config, InvalidInput, MeshError, Node, SessionEnded
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import PREVIOUS
from tests.e2e.conftest import get
from tests.meshnode.cluster.security.parts import certify, new_authority
from tests.support.waiting import until

pytestmark = pytest.mark.slow

CLIENT = ("--role", "client")


@pytest.fixture
def mesh(tmp_path):
    with closing(Mesh(tmp_path)) as mesh:
        yield mesh


def command(mesh, code, line):
    """Return the output of a command that must succeed."""
    process = mesh.run(code, "-m", "meshnode", *line.split(), stdout=subprocess.PIPE, text=True)
    output = process.communicate()[0]
    assert process.returncode == 0, output
    return output


def value_on(ready, name):
    return get(ready["http"], f"/variables/{name}?consistency=linearizable")["value"]


async def cursor_on(ready):
    return await asyncio.to_thread(value_on, ready, "cursor")


def test_calls_and_variables_cross_releases_and_a_leader_rolls_back(mesh, tmp_path):
    (tmp_path / "echo.py").write_text("import meshnode\napp = meshnode.App()\napp.handler('echo')(lambda a, _: a)\n")
    options = ("--app", "echo:app")
    new = mesh.start("today", "new", options=options)
    old = mesh.start(PREVIOUS, "old", new["gossip"], options=options)
    assert command(mesh, "today", "call echo 42 --on old --channel coordination --node new").split()[-1] == "42"
    assert command(mesh, PREVIOUS, "call echo 43 --on new --channel coordination --node old").split()[-1] == "43"

    command(mesh, PREVIOUS, "vars register stops list [] --node new")
    command(mesh, "today", "vars cas stops [] [1] --node old")
    assert value_on(old, "stops") == value_on(new, "stops") == [1]
    assert get(new["http"], "/status")["format"] == formats.BASELINE

    mesh.stop("old")
    mesh.stop("new")
    rolled_back = mesh.start(PREVIOUS, "new", options=options)
    command(mesh, PREVIOUS, "vars cas stops [1] [1,2] --node new")
    assert value_on(rolled_back, "stops") == [1, 2]


async def test_a_previous_client_sees_the_writes_and_the_end_of_a_session(mesh):
    async with Node(Config(port=0, http=False, workers=0)) as node, node.session(ttl_s=300) as session:
        propose = node.mesh.state.propose
        old = await asyncio.to_thread(mesh.start, PREVIOUS, "old", node.ready["gossip"], options=CLIENT)
        await node.variables.register("cursor", int, 0)
        await session.variables.set("cursor", 1)
        assert await session.variables.cas("cursor", 1, 2)
        assert await cursor_on(old) == 2
        with pytest.raises(SessionEnded):
            await propose(fenced(Set("cursor", 7), "an ended session"))
        assert await cursor_on(old) == 2

        async def held_names():
            await cursor_on(old)  # waits for the earlier writes
            listed = await asyncio.to_thread(get, old["http"], "/variables")
            return {one["name"] for one in listed if one["session"]}

        await propose(Start("s", "a silent node", 300_000))
        for name in ("held", "also"):
            await propose(Register(Declaration(name, "int", 0, session="s")))
        assert await held_names() == {"held", "also"}
        await node.variables.unregister("held")
        assert await held_names() == set()


async def test_a_session_is_fenced_by_a_previous_leader(mesh):
    old = await asyncio.to_thread(mesh.start, PREVIOUS, "old", options=("--workers", "0"))
    async with Node(Config(port=0, http=False, workers=0, seeds=[old["gossip"]])) as node:
        await node.variables.register("cursor", int, 0)
        async with node.session(ttl_s=300) as session:
            await session.variables.set("cursor", 1)
            assert await session.variables.cas("cursor", 1, 2)
        with pytest.raises(SessionEnded):
            await node.mesh.state.propose(fenced(Set("cursor", 7), "an ended session"))
        assert await cursor_on(old) == 2
        assert await node.variables.get("cursor", consistency="linearizable") == 2


async def test_a_previous_client_sees_the_account_of_a_run_open_and_close(mesh):
    copy = Copy("store", "absent")
    async with Node(Config(port=0, http=False, workers=0)) as node:
        propose = node.mesh.state.propose
        old = await asyncio.to_thread(mesh.start, PREVIOUS, "old", node.ready["gossip"], options=CLIENT)
        await node.variables.register("cursor", int, 0)

        async def budgets():
            await cursor_on(old)  # waits for the earlier writes
            limits = (await asyncio.to_thread(get, old["http"], "/models/limits"))["limits"]
            return [one["budget_usd"] for one in limits]

        await propose(CreateRun("r", RunSpec("evaluation", "qa", "exact", 1), (copy,), 2.0))
        assert await budgets() == [2]
        await propose(ClaimRun("r", 0, copy))
        await propose(ReportRun("r", 1, "failed"))
        assert await budgets() == []
        await propose(ControlRun("r", "resume", 5.0))
        assert await budgets() == [5]
        await propose(ControlRun("r", "cancel"))
        assert await budgets() == []


async def test_a_previous_node_receives_revocations_on_joining_and_has_them_after_its_upgrade(mesh, tmp_path):
    authority = new_authority()
    key_file = tmp_path / "mesh.key"
    lost = "0" * 32
    save_keys(key_file, KeyFile((make_key(),), authority=authority.public_key))
    seed = Config(port=0, http=False, key_file=key_file, data_dir=certify(tmp_path / "seed", authority))
    old = Config(port=0, http=False, key_file=key_file, data_dir=certify(tmp_path / "old", authority), role="client")
    async with Node(seed) as node:  # the restart empties the gossip queue
        node.revoke(authority.revoke(lost))
    async with Node(seed) as node:
        options = ("--mesh-key", "mesh.key", *CLIENT)
        ready = await asyncio.to_thread(mesh.start, PREVIOUS, "old", node.ready["gossip"], options=options)
        assert (await asyncio.to_thread(get, ready["http"], "/security"))["revoked"] == [lost]
        await asyncio.to_thread(mesh.stop, "old")
    (old.data_dir / "peers.json").unlink(missing_ok=True)  # saves waiting for the stopped seed
    async with Node(old) as node:
        assert node.security()["revoked"] == [lost]


async def test_a_previous_host_never_runs_a_job_with_a_placeholder_for_its_secret(mesh, tmp_path):
    save_keys(tmp_path / "mesh.key", KeyFile((make_key(),)))
    (project := tmp_path / "project").mkdir()
    (project / "job.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    command = ["job.py", "--token", "MadeUp42plainValue"]
    async with Node(Config(port=0, http=False, workers=0, key_file=tmp_path / "mesh.key")) as node:
        waiting = await node.jobs.submit(command, folder=project, wait_for_host=True)
        options = ("--mesh-key", "mesh.key", "--accept-apps", "apps", "--workers", "1")
        await asyncio.to_thread(mesh.start, PREVIOUS, "old", node.ready["gossip"], options=options)
        with pytest.raises(MeshError, match="submit it again"):
            await waiting.wait()
        await until(lambda: all(one.state == "alive" for one in node.members()))
        with pytest.raises(InvalidInput, match="old is too old to decrypt; upgrade"):
            await node.jobs.submit(command, folder=project)
        assert not (tmp_path / "ran").exists()
        job = await node.jobs.submit(["job.py"], folder=project, secrets={"TOKEN": "MadeUp42plainValue"})
        assert (await job.wait()).exit_code == 0


def test_a_previous_node_takes_the_attached_runs_of_one_that_leaves(mesh, tmp_path):
    (tmp_path / "rows.csv").write_text("text,answer\nstressed,desserts\n")
    old = mesh.start(PREVIOUS, "old", options=("--workers", "0"))
    mesh.variables["MESHNODE_RUNS"] = f"sqlite:///{tmp_path}/new.db"
    mesh.start("today", "new", old["gossip"], options=("--workers", "0"))
    command(mesh, "today", "eval reverse rows.csv --metric exact --name baseline --node new")
    command(mesh, "today", "leave --node new")
    mesh.processes["new"].wait()
    del mesh.variables["MESHNODE_RUNS"]
    assert "desserts" in command(mesh, PREVIOUS, "runs show baseline --rows --node old")
