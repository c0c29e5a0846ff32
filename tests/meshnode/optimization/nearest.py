"""A mesh whose program answers by the nearest demo of its state, so that better demos make a better score."""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgspec

from meshnode.core.serialization import pack, unpack
from meshnode.errors import InvalidInput
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from tests.meshnode.evaluation.mesh import MeshStandIn, Node, client
from tests.meshnode.instant_state import InstantState


def examples(count: int = 60) -> list[dict[str, Any]]:
    """Numbers and the ten they are in."""
    return [{"n": n * 7 % count, "answer": str(n * 7 % count // 10)} for n in range(count)]


class Program:
    """Counts its runs, by state and example; `variables["skew"]` shifts its input."""

    def __init__(self) -> None:
        self.runs: Counter[tuple[str, int]] = Counter()
        self.at: list[float] = []

    async def answer(self, task: RunTask) -> TaskReply:
        state = msgspec.json.decode(task.state) if task.state is not None else {}
        if unpack(task.example) is None:
            raise InvalidInput("its inputs are a mapping by name, not a NoneType")
        n = unpack(task.example)["n"]
        self.runs[str(task.state), n] += 1
        target = n + state.get("variables", {}).get("skew", 0)
        nearest = min(state.get("demos", []), key=lambda demo: abs(int(demo["n"]) - target), default=None)
        prediction = {"answer": nearest["answer"] if nearest else "unknown", "why": "it is near"}
        return TaskReply(pack(prediction), float(prediction["answer"] == unpack(task.example)["answer"]))


def mesh_with(program: Program, *, nodes: int = 2, slots: int = 8) -> MeshStandIn:
    members = [Node(f"n{number}", {"qa": lambda inputs: inputs}, slots) for number in range(nodes)]
    for node in members:
        node.answer = program.answer
    mesh = MeshStandIn(client(), *members)
    mesh.state = InstantState()
    return mesh
