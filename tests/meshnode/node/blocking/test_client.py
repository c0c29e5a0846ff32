"""A mesh for blocking code: Ctrl-C while it joins or leaves ends the wait, and leaves nothing open."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

import meshnode
from channels.thread_priority import is_io_thread, threads
from meshnode.core.runtime.loop_thread import LoopThread
from tests.support.internals import run_on
from tests.support.ports import silent_seed


def interrupt_after(moment: Callable[[], object], monkeypatch: pytest.MonkeyPatch) -> None:
    """Interrupt later waits on the node's loop once `moment` returns."""
    submit = LoopThread.submit

    def result(timeout: float | None = None) -> None:
        moment()
        raise KeyboardInterrupt

    def submit_interrupted(loop: LoopThread, work: Coroutine[Any, Any, Any]) -> Future[Any]:
        future = submit(loop, work)
        monkeypatch.setattr(future, "result", result)
        return future

    monkeypatch.setattr(LoopThread, "submit", submit_interrupted)


def test_ctrl_c_while_it_joins(monkeypatch: pytest.MonkeyPatch) -> None:
    before = threads()
    with silent_seed() as (seed, address):
        interrupt_after(lambda: seed.recv(65536), monkeypatch)  # its join request gets no response
        with pytest.raises(KeyboardInterrupt):
            meshnode.connect(address)
    assert not list(filter(is_io_thread, threads() - before))


def test_ctrl_c_while_it_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    leaving, abandoned, left = threading.Event(), threading.Event(), threading.Event()
    mesh = meshnode.connect()
    leave, join = meshnode.Node.drain, mesh._loop.thread.join

    async def leave_slowly(node: meshnode.Node) -> None:
        leaving.set()
        await asyncio.to_thread(abandoned.wait)
        await leave(node)
        left.set()

    def join_thread() -> None:
        abandoned.set()
        join()

    monkeypatch.setattr(meshnode.Node, "drain", leave_slowly)
    monkeypatch.setattr(mesh._loop.thread, "join", join_thread)
    interrupt_after(leaving.wait, monkeypatch)
    with pytest.raises(KeyboardInterrupt):
        mesh.close()
    assert left.is_set()


def test_close_fails_pending_calls() -> None:
    """In threads of DSPy's, for example: they must neither wait for ever nor hold up the end of the process."""
    ended: list[BaseException] = []

    def send_request(mesh: meshnode.BlockingMesh, pause_s: float) -> None:
        try:
            while True:
                run_on(mesh, asyncio.sleep(pause_s))
        except BaseException as error:
            ended.append(error)

    for _ in range(5):
        with meshnode.connect(port=0, role="node", workers=0, http=False) as mesh:
            threads = [
                threading.Thread(target=send_request, args=(mesh, pause_s), daemon=True)
                for pause_s in (0, 0, 0.001, 60)
            ]
            for thread in threads:
                thread.start()
        for thread in threads:
            thread.join(20)
            assert not thread.is_alive()
    assert {type(error) for error in ended} == {meshnode.Closed}
    assert len(ended) == 20


def test_error_is_logged_when_every_example_fails(caplog: pytest.LogCaptureFixture) -> None:
    app = meshnode.App()

    @app.program("asks")
    def asks() -> Callable[..., Any]:
        return lambda inputs: {"answer": inputs["question"]} if inputs["question"] else {}

    with meshnode.connect(app=app) as mesh:
        assert mesh.evaluate(
            "asks", [{"question": "a", "answer": "a"}, {"text": "b", "answer": "b"}], keep=False
        ).failed
        assert "every example" not in caplog.text
        assert mesh.evaluate("asks", [{"text": "a", "answer": "a"}], keep=False).score == 0
    assert "every example of 'asks' failed" in caplog.text
    assert "KeyError: 'question'" in caplog.text


def test_waiting_for_a_silent_seed_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    with silent_seed() as (_, address), pytest.raises(meshnode.JoinError, match=address):
        meshnode.connect(address, join_timeout_s=1.5)
    assert f"no seed has accepted this node yet; retrying (seeds='{address}'" in caplog.text


def test_standalone_client_restores_its_variables(tmp_path: Path) -> None:
    with meshnode.connect(data_dir=tmp_path) as mesh:
        mesh.variables.register("count", int, 1)
        mesh.variables.set("count", 2)
    with meshnode.connect(data_dir=tmp_path) as mesh:
        assert mesh.variables.get("count") == 2


def test_standalone_client_stores_and_optimizes_variables() -> None:
    app = meshnode.App()
    loud = app.variable("loud", bool, False)

    @app.program("says")
    def says() -> Callable[..., Any]:
        return lambda _: {"answer": "HI" if loud.get() else "hi"}

    with meshnode.connect(app=app) as mesh:
        mesh.variables.set("loud", True)
        data = [{"text": "hello", "answer": "HI"}]
        assert mesh.evaluate("says", data).score == 100
        mesh.variables.set("loud", False)
        assert mesh.optimize("says", data, variables=["loud"]).score == 100


async def test_a_client_has_status_membership_changes_and_listeners_that_use_it(nodes) -> None:
    nodes.gossip_profile = "lan"
    node = await nodes.start("node")
    await node.variables.register("n", int, 7)
    seed, received = node.ready["gossip"], queue.SimpleQueue()

    def client() -> None:
        with meshnode.connect(seed) as mesh, mesh.watch() as changes, meshnode.connect(seed, name="other") as other:
            assert (mesh.status()["leader"], mesh.status()["voters"]) == (node.node_id, [node.node_id])
            assert any(change.member.name == "other" for change in changes)

            async def on_the_loop(*_):
                with pytest.raises(meshnode.InvalidInput):
                    mesh.members()
                return "refused"

            mesh.events.on_query("async", on_the_loop)
            assert mesh.events.query("async") == {mesh.me.node_id: "refused"}
            mesh.events.on_query("n", lambda *_: mesh.variables.get("n"))
            stop = mesh.events.on_event("go", lambda divisor, _: received.put((1 / divisor, mesh.events.query("n"))))
            mesh.events.send("go", 0)  # the listener survives its error
            other.events.send("go", 1)
            assert received.get(timeout=30) == (1, {mesh.me.node_id: 7})
            stop()
            mesh.events.on_event("quit", lambda *_: mesh.close())
            other.events.send("quit")
            list(changes)
        stop()

    await asyncio.to_thread(client)


def test_a_client_selects_demos() -> None:
    app = meshnode.App()
    app.program("echo")(lambda: lambda inputs, session=None, state=None: {"answer": inputs["question"]})
    train = [{"question": f"word{number}", "answer": f"word{number}"} for number in range(12)]
    with meshnode.connect(seeds=(), app=app) as mesh:
        assert len(mesh.demos.select("echo", train, k=2).demos) == 2
