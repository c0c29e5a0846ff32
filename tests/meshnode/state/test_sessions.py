"""Sessions on real nodes: their variables are removed however they end."""

from __future__ import annotations

import asyncio
import itertools
from unittest.mock import patch

import pytest

import meshnode
from consensus.machines.sessions import Session, Stop
from meshnode.node.blocking.client import BlockingMesh
from meshnode.state import sessions
from meshnode.state.sessions import key_of
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until, wait_until


async def test_session_variables_are_removed_on_all_nodes(nodes: Nodes) -> None:
    owner = await nodes.start("n1")
    other = await nodes.start("n2")
    before = asyncio.all_tasks()
    async with owner.session(ttl_s=60) as session:
        was_alive = session.alive
        await session.variables.register("attempt", int, 0)
        await other.variables.set("attempt", 1)
        assert await session.variables.get("attempt", consistency="linearizable") == 1
        assert await other.variables.get("attempt", consistency="linearizable") == 1  # also syncs earlier changes
        watch = other.variables.watch("attempt")
    assert was_alive
    await until(lambda: not session.alive, "the session's end")
    assert (await asyncio.wait_for(anext(watch), 60)).what == "removed"
    with pytest.raises(meshnode.InvalidInput, match="there is no variable 'attempt'"):
        await other.variables.get("attempt", consistency="linearizable")
    machine = owner.mesh.state.machine
    await until(lambda: (len(machine.sessions), len(machine.variables)) == (0, 0), "nothing to be left")
    assert not {task for task in asyncio.all_tasks() - before if "_renew" in repr(task)}


async def test_client_can_register_session_variables_immediately(nodes: Nodes) -> None:
    founder = await nodes.start("n1")
    client = await nodes.start("client", role="client")
    await client.variables.register("round", int, 0)
    for number in range(5):
        async with client.session(ttl_s=60) as session:
            assert session.alive
            await session.variables.register("attempt", int, number)
            assert await founder.variables.get("attempt", consistency="linearizable") == number


async def test_a_session_lives_on_while_its_block_lasts(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    assert sessions.RENEWALS_PER_TTL >= 2, "renewed well before its time is up"
    # Renew often, with enough margin for stalls on a busy machine.
    monkeypatch.setattr(sessions, "RENEWALS_PER_TTL", 600.0)
    node = await nodes.start("n1")
    async with node.session(ttl_s=30) as session:
        (opened,) = node.mesh.state.machine.sessions
        for _ in range(3):
            before = session_of(node).expires_ms
            await until(lambda before=before: session_of(node).expires_ms > before, "a renewal")  # type: ignore[misc]
        assert session_of(node).expires_ms > opened.expires_ms
        assert session.alive


def session_of(node: meshnode.Node) -> Session:
    (session,) = node.mesh.state.machine.sessions
    return session


async def test_a_session_whose_node_died_expires(nodes: Nodes) -> None:
    survivor = await nodes.start("n1")
    dying = await nodes.start("n2", role="client")
    session = dying.session(ttl_s=30)
    await session.start()
    await session.variables.register("attempt", int, 0)
    await survivor.variables.get("attempt", consistency="linearizable")
    await nodes.crash("n2")
    assert session._renewing is not None
    session._renewing.cancel()
    replica = survivor._running().replication._replica
    assert replica is not None
    log_ms, at = replica._term_began
    replica._term_began = (log_ms + 60_000, at)  # a minute passes in the log
    await until(lambda: len(survivor.mesh.state.machine.sessions) == 0, "the session to expire")
    assert survivor.mesh.state.machine.variables.get("attempt") is None


async def test_a_node_that_stops_ends_its_sessions(nodes: Nodes) -> None:
    survivor = await nodes.start("n1")
    leaving = await nodes.start("n2")
    session = leaving.session(ttl_s=60)
    await session.start()
    await until(lambda: len(survivor.mesh.state.machine.sessions) == 1, "the session")
    await nodes.running.pop("n2").stop()
    await until(lambda: len(survivor.mesh.state.machine.sessions) == 0, "its end")


async def test_session_hides_its_id_and_rejects_an_invalid_ttl(nodes: Nodes) -> None:
    node = await nodes.start("n1")
    async with node.session(ttl_s=60) as session:
        shown = repr(session) + repr(node.variables.describe()) + repr(node.status())
        assert all(known.id not in shown for known in node.mesh.state.machine.sessions)
    with pytest.raises(meshnode.InvalidInput, match="time to live"):
        async with node.session(ttl_s=0.001):
            pass


async def test_blocking_code_has_variables_and_sessions(nodes: Nodes) -> None:
    founder = await nodes.start("n1")

    def work() -> list[object]:
        with meshnode.connect(founder.ready["gossip"], gossip_profile="local") as mesh:
            assert isinstance(mesh, BlockingMesh)
            mesh.variables.register("t", float, 0.5, ge=0.0, le=2.0)
            with mesh.variables.watch("t") as watch:
                mesh.variables.set("t", 1.0, metadata={"why": "test"})
                change = next(watch)
            swapped = mesh.variables.cas("t", 1.0, 1.5)
            with mesh.session(ttl_s=60) as session:
                assert session.key in [key_of(one.id) for one in founder.mesh.state.machine.sessions]
                session.variables.register("mine", int, 3)
                mine = mesh.variables.get("mine", consistency="linearizable")
            gone = mesh.variables.get("mine", "gone", consistency="linearizable")
            history = [each.value for each in mesh.variables.history("t")]
            return [change.value, dict(change.metadata), swapped, mine, gone, history]

    seen = await asyncio.to_thread(work)
    assert seen == [1.0, {"why": "test"}, True, 3, "gone", [0.5, 1.0, 1.5]]
    assert await founder.variables.get("t", consistency="linearizable") == 1.5


@pytest.mark.parametrize("how", ["stop", "crash"])
async def test_the_holder_can_await_the_end_that_its_nodes_stop_causes(nodes: Nodes, how: str) -> None:
    node = await nodes.start("n1")
    async with node.session(ttl_s=600) as session:
        ended = asyncio.ensure_future(session.wait_ended())
        await session.variables.register("attempt", int, 0)
        assert not ended.done()
        await (nodes.crash("n1") if how == "crash" else nodes.running.pop("n1").stop())
        assert not session.alive
        await asyncio.wait_for(ended, 60)
        with pytest.raises(meshnode.Closed):
            await session.variables.set("attempt", 1)


async def test_blocking_code_can_wait_for_the_end(nodes: Nodes) -> None:
    founder = await nodes.start("n1")
    await founder.variables.register("cursor", int, 0)

    def work() -> None:
        with meshnode.connect(founder.ready["gossip"]) as mesh, mesh.session(ttl_s=600) as session:
            assert not session.wait_ended(0.01)
            session.variables.set("cursor", 1)
            assert session.wait_ended(60)
            with pytest.raises(meshnode.SessionEnded):
                session.variables.set("cursor", 2)
        assert session.wait_ended()

    working = asyncio.ensure_future(asyncio.to_thread(work))
    await until(lambda: working.done() or founder.variables.peek("cursor") == 1, "its write")
    await founder.mesh.state.propose(Stop(session_of(founder).id))
    await working


async def test_an_evaluation_cannot_start_in_a_lost_session(nodes: Nodes) -> None:
    app = meshnode.App()
    app.program("echo")(lambda: lambda inputs, session=None: {"answer": inputs["question"]})
    node = await nodes.start("n1", app=app)
    async with node.session(ttl_s=600) as session:
        await node.mesh.state.propose(Stop(session_of(node).id))
        await session.wait_ended()
        with pytest.raises(meshnode.SessionEnded):
            await node.evaluate("echo", [{"question": "a", "answer": "a"}], metric="exact_match")


async def test_the_holder_is_named_even_after_its_registration_has_left_the_history(nodes: Nodes) -> None:
    founder = await nodes.start("n1")
    async with founder.hold("scheduler"), founder.session() as rival:
        for _ in range(20):
            await founder.variables.set("scheduler", "someone else")
            assert founder.variables.describe()[0]["holder"] == "n1"
        with pytest.raises(meshnode.NameTaken, match="of n1 holds"):
            await rival.variables.register("scheduler", str, "")


async def test_a_stopping_node_ends_its_holder_and_its_waiter(nodes: Nodes) -> None:
    founder = await nodes.start("n1")
    tokens = []

    async def lead() -> None:
        async with founder.hold("scheduler") as session:
            tokens.append(session.token)
            await asyncio.Future()

    candidates = asyncio.gather(lead(), lead(), return_exceptions=True)
    await until(lambda: tokens, "a holder")
    await founder.stop()
    assert list(map(type, await candidates)) == [meshnode.SessionEnded, meshnode.Closed]


async def test_blocking_code_holds_a_name_and_watches_its_holder(nodes: Nodes) -> None:
    founder = await nodes.start("n1")

    def work() -> None:
        with meshnode.connect(founder.ready["gossip"]) as mesh:
            with mesh.hold("scheduler") as first, mesh.variables.watch(current=True) as watch:
                assert next(watch).version == first.token
                with pytest.raises(meshnode.MeshTimeout), mesh.hold("scheduler", timeout_s=0.05):
                    pass
                mesh.variables.unregister("scheduler")
                assert first.wait_ended(60)
                assert next(watch).what == "removed"
            with mesh.hold("scheduler") as second:
                assert second.alive
                assert second.token > first.token
            assert not second.alive

    await asyncio.to_thread(work)


async def test_entering_a_blocking_hold_again_is_rejected_and_keeps_the_holder(nodes: Nodes) -> None:
    founder = await nodes.start("n1")

    def work() -> None:
        with meshnode.connect(founder.ready["gossip"]) as mesh:
            lock = mesh.hold("scheduler")
            with lock as session:
                with pytest.raises(meshnode.InvalidInput, match="only once"), lock:
                    pass
                assert session.alive
            with pytest.raises(meshnode.InvalidInput, match="only once"), lock:
                pass

    await asyncio.to_thread(work)


async def test_closing_a_mesh_lets_another_threads_block_clean_up(nodes):
    founder = await nodes.start("n1")
    await founder.variables.register("cursor", int, 0)
    mesh = await asyncio.to_thread(meshnode.connect, founder.ready["gossip"], leave_timeout_s=60)
    tokens = []

    def work():
        with mesh.hold("scheduler") as session:
            tokens.append(session.token)
            session.wait_ended()
            session.variables.set("cursor", 7)

    worker = asyncio.create_task(asyncio.to_thread(work))
    await until(lambda: tokens, "a holder")
    closing = asyncio.create_task(asyncio.to_thread(mesh.close))
    async with founder.hold("scheduler"):
        assert founder.variables.peek("cursor") == 7
    await asyncio.gather(worker, closing)


def test_closing_a_mesh_does_not_wait_for_the_callers_own_block(caplog):
    mesh = meshnode.connect(seeds=())
    with pytest.raises(meshnode.Closed), mesh.hold("scheduler"):
        mesh.close()
    assert "still running" not in caplog.text


@pytest.mark.parametrize("call", [0, 1], ids=["entry", "exit"])
@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize("block", [lambda mesh: mesh.session(), lambda mesh: mesh.hold("a")], ids=["session", "hold"])
def test_ctrl_c_around_a_blocking_call_ends_the_session(block, has_run, call):
    with meshnode.connect(seeds=()) as mesh:
        run = mesh._run
        calls = itertools.count()

        def interrupted(work):
            if next(calls) != call:
                return run(work)
            if has_run:
                run(work)
            work.close()
            raise KeyboardInterrupt

        with patch.object(mesh, "_run", interrupted), pytest.raises(KeyboardInterrupt), block(mesh):
            pass
        wait_until(lambda: not len(mesh._node.mesh.state.machine.sessions), "the release")


@pytest.mark.parametrize("settings", [{}, {"seeds": ""}, {"role": "node"}])
def test_hold_raises_in_a_private_mesh_that_nobody_asked_for(settings):
    with meshnode.connect(**settings) as mesh, pytest.raises(meshnode.ConfigError, match="has joined no mesh"):
        mesh.hold("one")


@pytest.mark.parametrize("settings", [{"seeds": ()}, {"seeds": (), "role": "node"}])
def test_hold_works_in_a_mesh_that_was_meant_to_be_private(settings):
    with meshnode.connect(**settings) as mesh, mesh.hold("one") as session:
        assert session.alive
