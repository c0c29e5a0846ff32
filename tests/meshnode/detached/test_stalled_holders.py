"""Reading a run or inspecting a program outlasts a brief stall of the only node that has it."""

import asyncio

import pytest

import meshnode
from meshnode.core import fan_out
from meshnode.errors import Unreachable
from meshnode.evaluation.budget_check import inspect_program
from tests.meshnode.detached.lab import EXAMPLES
from tests.meshnode.detached.run_copies import finished
from tests.support.waiting import until, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
async def client(lab):
    """A client with a loop of its own, in a mesh whose only node has finished a run."""
    lab.gate.set()
    host = await lab.start("host")
    await finished(host, EXAMPLES, name="baseline")
    client = await asyncio.to_thread(meshnode.connect, host.ready["gossip"], gossip_profile="local")
    yield client
    await asyncio.to_thread(client.close)


def sees_host(client, *states):
    return lambda: any(one.name == "host" and one.state in states for one in client.members())


@pytest.mark.parametrize("states_at_first", [("alive",), ("suspect",)])
async def test_a_read_waits_for_a_holder_that_is_declared_dead_and_returns(client, monkeypatch, states_at_first):
    monkeypatch.setattr(fan_out, "RETURN_S", 60)
    run = await asyncio.to_thread(client.detached.get, "baseline")
    wait_until(sees_host(client, *states_at_first), "the host's first state")  # these waits block the host's loop
    result = asyncio.get_running_loop().run_in_executor(None, run.wait)
    wait_until(sees_host(client, "dead"), "the host's death")
    assert len((await result).results) == len(EXAMPLES)


async def test_a_read_gives_up_on_a_lost_holder_and_the_next_one_fails_at_once(lab, client, monkeypatch):
    monkeypatch.setattr(fan_out, "RETURN_S", 0.2)
    run = await asyncio.to_thread(client.detached.get, "baseline")
    await lab.nodes.crash("host")
    with pytest.raises(Unreachable, match="start one of these nodes"):
        await asyncio.to_thread(run.wait)
    await until(sees_host(client, "dead"))
    monkeypatch.setattr(fan_out, "RETURN_S", 3600)
    with pytest.raises(Unreachable, match="none of them is alive"):
        await asyncio.to_thread(run.wait)


async def test_a_program_is_described_although_its_only_node_stalls(client, monkeypatch):
    def inspect():
        return client._run(inspect_program(client._node.mesh, "echo", {}))

    monkeypatch.setattr(fan_out, "RETURN_S", 60)
    usual = await asyncio.to_thread(inspect)
    assert any(usual)
    found = asyncio.get_running_loop().run_in_executor(None, inspect)
    wait_until(sees_host(client, "dead"), "the host's death")
    assert await found == usual
