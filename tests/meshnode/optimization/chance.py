"""A simulated program whose true score is known: `variables["skill"]` is its chance of being right, in percent."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from typing import Any

import msgspec

from meshnode.core.serialization import pack, unpack
from meshnode.errors import InvalidInput
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.optimization.optimizer import optimize
from meshnode.optimization.results import OptimizationResult
from meshnode.programs.tasks.result import Scores
from tests.meshnode.evaluation.mesh import MeshStandIn, Node, as_mesh, client
from tests.simulation.replication.loop import InlineLoop, run

BASE_SKILL = 50


class Chance:
    """Each run takes about `seconds`, and waits for one of `slots`. busy_s: the total time of all runs."""

    def __init__(self, *, slots: int = 8, seconds: float = 0.0, seed: int = 0) -> None:
        self.runs: Counter[tuple[int, int]] = Counter()
        self.slots, self.busy_s = slots, 0.0
        self._seconds, self._seed, self._rng = seconds, seed, random.Random(slots)
        self._free = asyncio.Semaphore(slots)

    async def answer(self, task: RunTask) -> TaskReply:
        if unpack(task.example) is None:  # a check that the program can be built
            raise InvalidInput("its inputs are a mapping by name, not a NoneType")
        skill = msgspec.json.decode(task.state or b"{}").get("variables", {}).get("skill", BASE_SKILL)
        n = unpack(task.example)["n"]
        async with self._free:
            self.runs[skill, n] += 1
            seconds = self._seconds * self._rng.lognormvariate(0, 0.4)
            await asyncio.sleep(seconds)
            self.busy_s += seconds
        is_right = random.Random(f"{self._seed} {skill} {n}").random() < skill / 100
        details = None if is_right else Scores(feedback=f"{n} is wrong")
        return TaskReply(pack({"n": n}), float(is_right), seconds=seconds, scores=details)

    async def optimize(self, skills: Any, size: int, **options: Any) -> OptimizationResult:
        node = Node("n", {"qa": lambda inputs: inputs}, self.slots)
        node.answer = self.answer
        mesh, examples = as_mesh(MeshStandIn(client(), node)), [{"n": n} for n in range(size)]
        options = {"variables": {"skill": list(skills)}, "max_demos": 0, "max_trials": 100, **options}
        return await optimize(mesh, "qa", examples, distributed=True, **options)

    def simulate(self, skills: Any, size: int, **options: Any) -> OptimizationResult:
        """Optimize in virtual time."""
        results = []

        async def work() -> None:
            results.append(await self.optimize(skills, size, **options))

        run(InlineLoop(), work())
        return results[0]
