"""Node selection for forwards, including worker replacement and timeouts."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import msgspec
import pytest

from meshnode.errors import MeshTimeout, Unreachable
from meshnode.evaluation.scheduler import executor
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.integrations.dspy.forward_scheduler import ForwardScheduler
from meshnode.mesh import Member


class Nodes:
    """A fake mesh whose members and replies the test controls."""

    def __init__(self, *names: str) -> None:
        self.me = Member(name="me", node_id="me", state="alive", address="", role="client")
        self.known = [self._member(name) for name in names]
        self.asked: list[tuple[str, asyncio.Future[TaskReply]]] = []

    def _member(self, name: str) -> Member:
        return Member(name=name, node_id=name, state="alive", address="", programs=frozenset({"qa"}), slots=4)

    def members(self) -> list[Member]:
        return self.known

    def request(self, node: str, task: RunTask, *, timeout_s: float) -> asyncio.Future[TaskReply]:
        self.asked.append((node, asyncio.get_running_loop().create_future()))
        return self.asked[-1][1]

    def change(self, **changes: Any) -> None:
        self.known = [msgspec.structs.replace(member, **changes) for member in self.known]


async def start_call(nodes: Nodes, forwards: ForwardScheduler) -> asyncio.Task[TaskReply]:
    run = asyncio.create_task(forwards.run(b"", b""))
    await asyncio.sleep(0)
    await asyncio.sleep(0)  # a request is sent by a task of its own
    assert nodes.asked
    return run


async def test_node_temporarily_without_slots_finishes_its_calls() -> None:
    nodes = Nodes("a", "b")
    forwards = ForwardScheduler(nodes, "qa", timeout_s=3.0)  # type: ignore[arg-type]  # all of a mesh that it uses
    run = await start_call(nodes, forwards)
    nodes.change(slots=0)
    forwards._refresh_nodes(forwards._refreshed_at + 1)
    nodes.asked[0][1].set_result(TaskReply(b"done"))
    assert (await run).prediction == b"done"
    assert len(nodes.asked) == 1, "the call was abandoned and resent"


async def test_a_dead_nodes_forwards_go_elsewhere() -> None:
    nodes = Nodes("a", "b")
    forwards = ForwardScheduler(nodes, "qa", timeout_s=3.0)  # type: ignore[arg-type]  # as above
    run = await start_call(nodes, forwards)
    first = nodes.asked[0][0]
    nodes.known = [member for member in nodes.known if member.name != first]
    forwards._refresh_nodes(forwards._refreshed_at + 1)
    await asyncio.sleep(0)
    assert [name for name, _ in nodes.asked] in (["a", "b"], ["b", "a"])
    run.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await run


async def test_timed_out_forward_is_not_retried() -> None:
    nodes = Nodes("a", "b")
    forwards = ForwardScheduler(nodes, "qa", timeout_s=3.0)  # type: ignore[arg-type]  # as above
    run = await start_call(nodes, forwards)
    nodes.asked[0][1].set_exception(MeshTimeout("qa ran longer than 3 s"))
    with pytest.raises(MeshTimeout, match="longer"):
        await run
    assert len(nodes.asked) == 1


async def test_cancelled_forward_frees_its_slot() -> None:
    nodes = Nodes("a")
    forwards = ForwardScheduler(nodes, "qa", timeout_s=3.0)  # type: ignore[arg-type]  # as above
    runs = [await start_call(nodes, forwards) for _ in range(7)]
    dispatched = len(nodes.asked)
    assert dispatched < 7, "some wait for a slot"
    for run in (runs[0], runs[-1]):
        run.cancel()
        await asyncio.wait([run])
    assert nodes.asked[0][1].cancelled()
    assert len(nodes.asked) == dispatched + 1, "the next one has its slot"
    while any(not run.done() for run in runs):
        for _, reply in nodes.asked:
            if not reply.done():
                reply.set_result(TaskReply(b"done"))
        await asyncio.sleep(0)
    assert len(nodes.asked) == 6, "a call cancelled while queued is never sent"


async def test_unanswered_forward_falls_back_to_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "REPLY_GRACE_S", -5.5)  # with 2 * 3 s: whatever takes half a second less is silence
    nodes = Nodes("a", "b", "c", "d")
    forwards = ForwardScheduler(nodes, "qa", timeout_s=3.0)  # type: ignore[arg-type]  # as above
    run = await start_call(nodes, forwards)
    for number in range(4):
        nodes.asked[number][1].set_exception(MeshTimeout("no answer"))
        for _ in range(3):
            await asyncio.sleep(0)
    with pytest.raises(Unreachable, match="no answer"):
        await run
