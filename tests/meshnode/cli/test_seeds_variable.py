"""Commands and `connect()` use the mesh that MESHNODE_SEEDS names."""

import asyncio
import os

import pytest

from meshnode import Config, ConfigError, JoinError, MeshTimeout, connect
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.evaluate.in_process import InProcessProgramClient
from meshnode.cli.node.serve import _original_seeds
from meshnode.core.host import join_settings
from meshnode.core.host.node_registry import LocalNode, registered
from meshnode.core.host.seeds_variable import seeds_from_environment
from tests.support.ports import free_base


@pytest.fixture
async def server(nodes):
    nodes.gossip_profile = "lan"
    return await nodes.start("server")


async def test_a_script_with_a_nodes_variables_joins_as_a_client(server, tmp_path, monkeypatch):
    variables = {"SEEDS": server.ready["gossip"], "BOOTSTRAP_EXPECT": 3, "NAME": "server"}
    variables |= {"DATA_DIR": tmp_path / "data", "ACCEPT_APPS": tmp_path / "data" / "apps"}
    for name, value in variables.items():
        monkeypatch.setenv(f"MESHNODE_{name}", str(value))

    def try_to_hold():
        with connect() as mesh, mesh.hold("nightly", timeout_s=0):
            pass

    async with server.hold("nightly"):
        with pytest.raises(MeshTimeout, match="server holds it"):
            await asyncio.to_thread(try_to_hold)
    assert not (tmp_path / "data").exists()


def test_a_silent_seed_is_an_error_unless_it_is_overridden(monkeypatch):
    monkeypatch.setenv("MESHNODE_SEEDS", f"127.0.0.1:{free_base()}")
    with pytest.raises(JoinError):
        connect(join_timeout_s=0.2)
    with connect(seeds=()) as mesh:
        assert len(mesh.members()) == 1
    assert MeshConnection(no_mesh=True).optional_mesh_config(use_local_nodes=True).seeds == ()
    assert MeshConnection(seeds=("127.0.0.1:2",)).client_config().seeds == ("127.0.0.1:2",)


async def test_a_command_passes_over_another_local_mesh_with_a_warning(server, node, meshnode):
    await server.variables.register("place", str, "remote")
    read = await meshnode.run("vars", "get", "place", MESHNODE_SEEDS=server.ready["gossip"])
    assert "remote" in read.out
    assert read.err.count("not this machine's") == 1
    for command in ("health", "leave"):
        refused = await meshnode.run(command, MESHNODE_SEEDS=server.ready["gossip"])
        assert refused.code == 1
        assert "is running here" in refused.error


@pytest.mark.parametrize("seed", ["founder.invalid:7700", "localhost:2"])
def test_a_local_node_of_that_mesh_serves_the_command(seed, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("MESHNODE_SEEDS", seed)

    def ready(name, **more):
        return {"name": name, "node_id": name, "mesh_id": name, "pid": os.getpid(), "http": "127.0.0.1:1", **more}

    member = ready("member", gossip="127.0.0.1:2", seeds=["founder.invalid:7700"])
    with registered(ready("another"), "token"), registered(member, "token"):
        assert MeshConnection().any_node().name == MeshConnection().own_node().name == "member"
        assert MeshConnection("another").any_node().name == "another"


@pytest.mark.parametrize("text", ["a:1", '"a:1, b:2,"\r', " , "])
@pytest.mark.parametrize("variable", ["MESHNODE_SEEDS", "MESHNODE_SEEDS_FILE"])
def test_the_variable_is_read_as_a_node_reads_it(variable, text, tmp_path, monkeypatch):
    (tmp_path / "seeds").write_text(text)
    monkeypatch.setenv(variable, str(tmp_path / "seeds") if variable.endswith("FILE") else text)
    assert seeds_from_environment() == Config().seeds


@pytest.mark.parametrize(("text", "advice"), [("host-a", "for example"), ("a:7700 b:7700", "separate several")])
def test_a_malformed_seed_is_blamed_on_the_variable(text, advice, monkeypatch):
    monkeypatch.setenv("MESHNODE_SEEDS", text)
    with pytest.raises(ConfigError, match=f"MESHNODE_SEEDS: '{text}' is not HOST:PORT; {advice}"):
        connect()


async def test_a_command_warns_of_a_misspelled_variable(node, meshnode):
    listed = await meshnode.run("vars", "list", MESHNODE_SEED="127.0.0.1:2")
    assert listed.code == 0
    assert listed.err.count("there is no variable MESHNODE_SEED,") == 1


@pytest.mark.parametrize(("bind", "is_member"), [("0.0.0.0", True), ("192.0.2.1", False)])
def test_localhost_names_a_node_that_listens_on_all_interfaces(bind, is_member, monkeypatch):
    responses = {"/config": {"values": {"bind": bind}}, "/members": [{"address": "192.0.2.1:7700"}]}
    monkeypatch.setattr(join_settings, "get_json", lambda _, path, **__: responses[path])
    server = LocalNode("127.0.0.1:1", "token", gossip="192.0.2.1:7700")
    assert (join_settings.local_member_of(["localhost:7700"], [server]) is server) == is_member


async def test_later_seeds_do_not_identify_a_nodes_mesh(nodes, tmp_path):
    founder = await nodes.start("founder", data_dir=tmp_path)
    assert _original_seeds(founder) == []
    founder.config = founder.config.model_copy(update={"seeds": ("another-mesh:7700",)})
    assert _original_seeds(founder) == []


async def test_a_script_leaves_a_running_nodes_data_directory_alone(nodes, tmp_path, monkeypatch):
    founder = await nodes.start("founder", data_dir=tmp_path)
    monkeypatch.setenv("MESHNODE_DATA_DIR", str(tmp_path))
    mesh = await asyncio.to_thread(connect, founder.ready["gossip"])
    await asyncio.to_thread(mesh.close)
    assert mesh.me.node_id != founder.node_id


def test_an_app_runs_here_instead_of_the_hosts_version(monkeypatch):
    monkeypatch.setenv("MESHNODE_SEEDS", "127.0.0.1:2")
    assert InProcessProgramClient.for_flags(MeshConnection(app="app:app"))._placement == {"distributed": False}


def test_a_client_without_a_key_is_told_to_give_it(monkeypatch):
    monkeypatch.setenv("MESHNODE_SEEDS", "192.0.2.1:7700")  # refused before anything is sent
    with pytest.raises(JoinError, match="MESHNODE_KEY_FILE"):
        connect()
