"""Reading a run or inspecting a program outlasts a brief stall of the only node that has it."""

import asyncio
import threading
import time

import pytest

import meshnode
from meshnode.core import fan_out
from meshnode.detached import status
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
    host = await lab.start("host", gossip_profile="local")
    await finished(host, EXAMPLES, name="baseline")
    client = await asyncio.to_thread(meshnode.connect, host.ready["gossip"], gossip_profile="local")
    yield client
    await asyncio.to_thread(client.close)


def sees_host(client, state):
    return lambda: any(one.name == "host" and one.state == state for one in client.members())


def during_stall(client, monkeypatch, first_state, work):
    """Block the host's loop until the client has declared it dead, and begin the work in the given state."""
    is_waiting = threading.Event()
    dead_for_s = client._node.mesh.dead_for_s
    monkeypatch.setattr(fan_out, "RETURN_S", 60)
    monkeypatch.setattr(client._node.mesh, "dead_for_s", lambda peer: is_waiting.set() or dead_for_s(peer))
    wait_until(sees_host(client, first_state), "the host's first state")
    result = asyncio.get_running_loop().run_in_executor(None, work)
    wait_until(sees_host(client, "dead"), "the host's death")
    wait_until(is_waiting.is_set, "the wait for the host", within_s=30)
    return result


@pytest.mark.parametrize("first_state", ["alive", "suspect", "dead"])
async def test_a_read_waits_for_a_holder_that_is_declared_dead_and_returns(client, monkeypatch, first_state):
    run = await asyncio.to_thread(client.detached.get, "baseline")
    result = await during_stall(client, monkeypatch, first_state, run.wait)
    assert len(result.results) == len(EXAMPLES)


async def test_a_read_gives_up_on_a_lost_holder(lab, client, monkeypatch):
    monkeypatch.setattr(fan_out, "RETURN_S", 0.2)
    run = await asyncio.to_thread(client.detached.get, "baseline")
    await lab.nodes.crash("host")
    with pytest.raises(Unreachable, match="start one of these nodes"):
        await asyncio.to_thread(run.wait)


async def test_a_read_does_not_wait_for_a_holder_that_has_left(lab, client, monkeypatch):
    monkeypatch.setattr(fan_out, "RETURN_S", 3600)
    run = await asyncio.to_thread(client.detached.get, "baseline")
    await lab.nodes.running.pop("host").stop()
    await until(sees_host(client, "left"))
    with pytest.raises(Unreachable, match="none of them is alive"):
        await asyncio.to_thread(run.wait)


@pytest.mark.parametrize("first_state", ["alive", "dead"])
async def test_a_program_is_described_although_its_only_node_stalls(client, monkeypatch, first_state):
    def inspect():
        return client._run(inspect_program(client._node.mesh, "echo", {}))

    usual = await asyncio.to_thread(inspect)
    assert any(usual)
    assert await during_stall(client, monkeypatch, first_state, inspect) == usual


async def test_a_lookup_waits_for_the_first_state_of_a_new_client(lab, monkeypatch):
    lab.gate.set()
    host = await lab.start("host")
    run = await finished(host, EXAMPLES, name="baseline")
    client = await asyncio.to_thread(meshnode.connect, host.ready["gossip"])
    monkeypatch.setattr(status, "POLL_S", 0.1)
    try:
        found = asyncio.get_running_loop().run_in_executor(None, client.detached.get, "baseline")
        time.sleep(0.3)  # noqa: ASYNC251 - the host's stall, which outlasts one poll
        assert (await found).id == run.id
    finally:
        await asyncio.to_thread(client.close)
