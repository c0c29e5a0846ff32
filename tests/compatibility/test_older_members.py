"""Processes of the release before the previous one are refused, with the remedy."""

import subprocess
from contextlib import closing

import pytest

from meshnode.core.host.saved_mesh import PROCESS_FILE
from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import PREVIOUS, code_of
from tests.e2e.conftest import get
from tests.support.ports import free_base
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

OLDER = "f899c65"
REMEDY = "old runs meshnode 0.8.0, which is too old for this mesh; upgrade it to 0.9.0 or later"


@pytest.fixture(params=["with a key", "without a key"])
def mesh(request, tmp_path):
    with closing(Mesh(tmp_path)) as mesh:
        mesh.code[OLDER] = code_of(OLDER)
        if request.param == "with a key":
            assert command(mesh, "today", "keygen --out mesh.key")[0] == 0
            mesh.variables["MESHNODE_KEY_FILE"] = str(tmp_path / "mesh.key")
        else:
            mesh.variables |= {"MESHNODE_KEY_FILE": "", "MESHNODE_INSECURE": "1"}
        yield mesh


def command(mesh, code, line):
    process = mesh.run(code, "-m", "meshnode", *line.split(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    try:
        output = process.communicate(timeout=100)[0].decode()
    finally:
        process.kill()
    return process.returncode, output


def state_of(name, node):
    return next((one["state"] for one in get(node["http"], "/members") if one["name"] == name), None)


def test_neither_release_joins_through_the_other(mesh):
    new = mesh.start("today", "new")
    # Only a final rejection ends a start with this timeout in time.
    code, output = command(mesh, OLDER, f"start --name old --port 0 --join-timeout 600 --seed {new['gossip']}")
    assert code != 0
    assert REMEDY in output

    old = mesh.start(OLDER, "old")
    code, output = command(mesh, "today", f"start --port 0 --join-timeout 600 --seed {old['gossip']}")
    assert code != 0
    assert "old runs meshnode 0.8.0, which is too old for this node; upgrade its mesh to 0.9.0 first" in output


def test_one_that_enters_through_the_previous_release_is_refused_until_it_is_upgraded(mesh):
    new = mesh.start("today", "new")
    previous = mesh.start(PREVIOUS, "previous", new["gossip"])
    mesh.start(OLDER, "old", previous["gossip"], options=("--role", "client"))
    wait_until(lambda: state_of("old", new), "the record of the old member")
    wait_until(lambda: state_of("old", previous) == "alive", "the previous release to accept it")
    assert state_of("old", new) == "dead"
    assert get(new["http"], "/health")["components"]["releases"] == {"status": "degraded", "problem": REMEDY}
    assert REMEDY in (mesh.folder / "new.log").read_text()

    mesh.stop("old")
    mesh.start("today", "old", new["gossip"], options=("--role", "client"))
    wait_until(lambda: state_of("old", new) == "alive", "the upgraded member")
    assert "releases" not in get(new["http"], "/health")["components"]


def test_a_mesh_without_a_key_upgrades_node_by_node_with_insecure(tmp_path):
    with closing(Mesh(tmp_path)) as mesh:
        mesh.variables["MESHNODE_KEY_FILE"] = ""
        first = mesh.start(PREVIOUS, "first")
        second = mesh.start(PREVIOUS, "second", first["gossip"])
        assert command(mesh, PREVIOUS, "vars register kept int 7 --node first")[0] == 0
        mesh.stop("second")
        second = mesh.start("today", "second", first["gossip"], options=("--insecure",))
        assert command(mesh, "today", "vars get kept --node second")[1].splitlines()[-1] == "7"
        mesh.stop("first")
        mesh.start("today", "first", second["gossip"], options=("--insecure",))
        assert command(mesh, "today", "vars get kept --node first")[1].splitlines()[-1] == "7"


def test_restart_keeps_a_node_running_while_its_peers_are_too_old(tmp_path):
    with closing(Mesh(tmp_path)) as mesh:
        mesh.code[OLDER] = code_of(OLDER)
        mesh.variables["MESHNODE_MESH_DIR"] = str(tmp_path / "saved")
        port = free_base()
        try:
            assert command(mesh, OLDER, f"up --name here --bind 127.0.0.1 --port {port}")[0] == 0
            peer = mesh.start(OLDER, "old", f"127.0.0.1:{port}", options=("--mesh-key", "saved/mesh.key"))
            wait_until(lambda: state_of("here", peer) == "alive", "the peers to meet")
            before = (tmp_path / "saved" / PROCESS_FILE).read_text()
            for line in ("restart", "up"):
                code, output = command(mesh, "today", line)
                assert code != 0
                assert "old runs meshnode 0.8.0, which is too old to work beside this release" in output
            assert (tmp_path / "saved" / PROCESS_FILE).read_text() == before
            wait_until(lambda: state_of("here", peer) == "alive", "the node to respond")

            mesh.stop("old")
            code, output = command(mesh, "today", "restart")
            assert code == 0, output
        finally:
            command(mesh, "today", "down")
