"""Outside a run, a declared variable has the mesh's value, or reading it fails."""

import asyncio
import json

import pytest

import meshnode
from meshnode import App, Config, ConfigError, CoreNode, NoLeader
from meshnode.core.host.inherited_settings import HOST_SETTINGS, MESH_WIDE_SETTINGS
from meshnode.core.host.node_registry import registered
from meshnode.state.variable_declarations import JOB_VALUES, UNKNOWN_STATE
from tests.support.internals import components_of


@pytest.mark.parametrize("passes_app", [True, False])
async def test_a_connected_process_reads_the_value_of_its_mesh(passes_app):
    app = App()
    temperature = app.variable("temperature", float, 0.7)

    def script(seed):
        with meshnode.connect(seed, app=app if passes_app else None) as mesh:
            before = temperature.get()
            mesh.variables.set("temperature", 0.1)
            return before, temperature.get()

    async with CoreNode(Config(port=0)) as server:
        await server.variables.register("temperature", float, 0.7)
        await server.variables.set("temperature", 0.2)
        assert await asyncio.to_thread(script, server.ready["gossip"]) == (0.2, 0.1)
    assert temperature.get() == 0.7


def test_a_job_without_a_copy_of_the_values_gets_no_default(monkeypatch):
    monkeypatch.setenv(JOB_VALUES, json.dumps({UNKNOWN_STATE: "connect first"}))
    with pytest.raises(NoLeader, match="connect first"):
        App().variable("temperature", float, 0.7).get()


async def test_a_client_with_another_backend_neither_reads_nor_writes():
    async with CoreNode(Config(name="server", port=0)) as server:
        components_of(server).membership.set_home("abc123")  # as a node that uses Redis does
        async with CoreNode(Config(port=0, role="client", seeds=[server.ready["gossip"]])) as client:
            variables = client.variables
            for operation in (variables.get("a", 1), variables.register("a", int, 1), variables.set("a", 1)):
                with pytest.raises(ConfigError, match="the variables of server are not stored in the mesh"):
                    await operation


def test_settings_that_every_node_shares_are_inherited():
    fields = Config.model_fields
    assert {name for name, field in fields.items() if "on every node" in field.description} == set(MESH_WIDE_SETTINGS)
    assert set(HOST_SETTINGS) <= fields.keys()


async def test_a_bare_connect_beside_an_unresponsive_node_fails(tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path))
    async with CoreNode(Config(port=0)) as server:
        with (
            registered(server.ready | {"http": "127.0.0.1:1"}, "token"),
            pytest.raises(meshnode.ConfigError, match=f"the seed {server.ready['gossip']}"),
        ):
            await asyncio.to_thread(meshnode.connect)
