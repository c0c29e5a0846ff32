"""A minimal in-memory mesh for evaluation tests, with fault injection."""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any

import msgspec

from meshnode.core.serialization import pack, unpack
from meshnode.errors import MeshTimeout, Overloaded, UnknownMethod, Unreachable
from meshnode.evaluation import metrics
from meshnode.evaluation.metrics.fields import Fields
from meshnode.evaluation.results import EvaluationResult
from meshnode.evaluation.scheduler.messages import RunTask, TaskError, TaskReply
from meshnode.mesh import Member, MemberChange, MemberState, Mesh
from tests.meshnode.current_release import TRAITS, inspection_reply
from tests.meshnode.instant_state import InstantState
from tests.support.waiting import TURNS_S

Program = Callable[[dict[str, Any]], Any]
Answer = Callable[[RunTask], Awaitable[TaskReply]]


class Node:
    """One node of the stand-in. `answer` may be replaced to misbehave; `seen` counts the tasks that reached it."""

    def __init__(self, name: str, programs: Mapping[str, Program], slots: int, delay_s: float = 0.0) -> None:
        self.name = name
        self.programs = dict(programs)
        self.slots = slots
        self.delay_s = delay_s
        self.own_metrics: dict[str, metrics.Metric] = {}
        self.state: MemberState = "alive"
        self.tags: dict[str, str] = {}
        self.role: Any = "node"
        self.running = 0
        self.most_running = 0
        self.queue = slots  # tasks it takes beyond its slots before it refuses
        self.seen: Counter[Any] = Counter()
        self.answer: Answer = self.run

    def member(self) -> Member:
        return Member(
            name=self.name,
            node_id=f"id-{self.name}",
            state=self.state,
            address="127.0.0.1:1",
            tags=self.tags,
            role=self.role,
            programs=frozenset(self.programs),
            slots=self.slots,
            busy=self.running,
            **TRAITS,
        )

    async def take(self, task: RunTask) -> TaskReply:
        if (described := inspection_reply(task, self.name)) is not None:
            return described
        if self.running >= self.slots + self.queue:
            raise Overloaded(f"{self.name} is full", retry_after_s=0.02)
        self.seen[(unpack(task.example) or {}).get("n")] += 1
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        try:
            return await self.answer(task)
        finally:
            self.running -= 1

    async def run(self, task: RunTask) -> TaskReply:
        await asyncio.sleep(self.delay_s)
        program = self.programs.get(task.program)
        if program is None:
            raise UnknownMethod(f"{self.name} has no program {task.program!r}")
        example = unpack(task.example)
        try:
            prediction = program(example)
        except Exception as error:
            failure = TaskError(type(error).__name__, str(error), traceback.format_exc())
            return TaskReply(b"", None, failure, 0.0, self.name)
        packed = pack(prediction)
        if task.metric is None:
            return TaskReply(packed, None, None, 0.0, self.name)
        metric = metrics.find(task.metric, self.own_metrics)
        try:
            return TaskReply(
                packed, metrics.score(metric, Fields(example), Fields(unpack(packed))), None, 0.0, self.name
            )
        except Exception as error:
            failure = TaskError(type(error).__name__, str(error), traceback.format_exc())
            return TaskReply(packed, None, failure, 0.0, self.name)


class MeshStandIn:
    """The subset of `Mesh` that evaluation uses. The first node is the local one."""

    def __init__(self, *nodes: Node) -> None:
        self.nodes = {f"id-{node.name}": node for node in nodes}
        self.own = nodes[0]
        self.state = InstantState()
        self._watches: list[asyncio.Queue[MemberChange]] = []
        self._in_flight: dict[str, set[asyncio.Task[TaskReply]]] = {node_id: set() for node_id in self.nodes}

    @property
    def me(self) -> Member:
        return self.own.member()

    def members(self) -> list[Member]:
        return sorted((node.member() for node in self.nodes.values()), key=lambda member: member.name)

    def watch(self) -> AsyncIterator[MemberChange]:
        changes: asyncio.Queue[MemberChange] = asyncio.Queue()
        self._watches.append(changes)

        async def follow() -> AsyncIterator[MemberChange]:
            while True:
                yield await changes.get()

        return follow()

    async def request(self, peer: str, message: Any, *, timeout_s: float = 30.0) -> Any:
        node = self.nodes.get(peer)
        if node is None or node.state in ("dead", "left"):
            raise Unreachable(f"{peer} is not there")
        if not isinstance(message, RunTask):
            raise UnknownMethod(message.command)
        # As on the wire: the peer sees a copy, and so do we of its reply.
        task = msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=RunTask)
        work = asyncio.ensure_future(node.take(task))
        self._in_flight[peer].add(work)
        try:
            reply = await asyncio.wait_for(asyncio.shield(work), timeout_s)
        except MeshTimeout:
            raise  # raised by the node itself
        except TimeoutError:
            raise MeshTimeout(f"{node.name} did not answer within {timeout_s} s") from None
        except asyncio.CancelledError:
            if work.cancelled():  # by `kill`
                raise Unreachable(f"the link to {node.name} is down") from None
            raise
        finally:
            work.cancel()
            self._in_flight[peer].discard(work)
        return msgspec.msgpack.decode(msgspec.msgpack.encode(reply), type=TaskReply)

    def join(self, node: Node) -> None:
        self.nodes[f"id-{node.name}"] = node
        self._in_flight[f"id-{node.name}"] = set()
        self._notify(node, None)

    def become(self, node: Node, state: MemberState) -> None:
        before, node.state = node.state, state
        self._notify(node, before)

    def kill(self, node: Node) -> None:
        """Simulate SIGKILL: break the links, then report the node dead."""
        for work in list(self._in_flight[f"id-{node.name}"]):
            work.cancel()
        self.become(node, "dead")

    def _notify(self, node: Node, before: MemberState | None) -> None:
        for watch in self._watches:
            watch.put_nowait(MemberChange(node.member(), before))


def as_mesh(mesh: MeshStandIn) -> Mesh:
    return mesh  # type: ignore[return-value]  # publish, serve and the like are not needed here


def client() -> Node:
    node = Node("client", {}, 0)
    node.role = "client"
    node.queue = 8  # offers nothing, yet runs its own app for itself
    return node


def mesh_of(count: int, program: Program, *, slots: int = 4, delay_s: float = 0.0) -> tuple[MeshStandIn, list[Node]]:
    """A client and `count` nodes that have the program "qa"."""
    nodes = [Node(f"n{number}", {"qa": program}, slots, delay_s) for number in range(count)]
    return MeshStandIn(client(), *nodes), nodes


def double(inputs: dict[str, Any]) -> dict[str, Any]:
    """Right for most, wrong for every fifth, raises at every seventh."""
    n = inputs["n"]
    if n % 7 == 3:
        raise ValueError(f"no answer to {n}")
    return {"answer": str(2 * n + (n % 5 == 4)), "n": n}


def examples(count: int) -> list[dict[str, Any]]:
    return [{"n": n, "answer": str(2 * n)} for n in range(count)]


def rows(result: EvaluationResult) -> list[tuple[Any, ...]]:
    return [(row.index, row.score, row.prediction, row.error and row.error.type) for row in result.results]


async def until(condition: Callable[[], Any]) -> None:
    """Check a condition in every loop iteration. A whole evaluation could pass during a longer pause."""
    async with asyncio.timeout(TURNS_S):
        while not condition():  # noqa: ASYNC110 - the stand-in has no events
            await asyncio.sleep(0)
