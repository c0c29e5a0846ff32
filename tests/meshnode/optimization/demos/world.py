"""Whole selections in virtual time, with the production coordinator, validators and scheduler."""

import asyncio
import zlib
from collections import Counter
from functools import partial

import msgspec

from consensus.selection.choice import Weights
from meshnode.core.serialization import pack, unpack
from meshnode.evaluation.scheduler.messages import RunTask, TaskError, TaskReply
from meshnode.optimization.demos import Demos
from tests.meshnode.optimization.demos.app import color, examples
from tests.meshnode.optimization.demos.in_process import SLOTS, form, keys_of
from tests.simulation.replication.loop import InlineLoop, run

TRAIN = examples(24)


def labeled(count, labels=16):
    """Return distinct examples for `knows_shown_labels`."""
    return [
        {"text": f"line {number} on topic{number % labels}", "answer": f"topic{number % labels}"}
        for number in range(count)
    ]


def knows_shown_labels(example, state):
    """Know 40 % of the examples, and every label that has a demo."""
    is_shown = any(demo["answer"] == example["answer"] for demo in state.get("demos", ()))
    return {"answer": example["answer"] if is_shown or zlib.crc32(example["text"].encode()) % 100 < 40 else "other"}


class World:
    """Nodes that run a program. scoring_runs: how often each was made. on_run: called before each.

    run_s: the time of a run, or a function of the node's number. slots: those of each node; a run waits for one.
    program: (example, state) -> prediction; a ValueError fails the run. busy_s: the total time of all runs.
    """

    def __init__(self, nodes, run_s=0.01, slots=None, program=None):
        keys = keys_of(0, nodes)
        self.meshes = list(form(keys, "color", self.work).values())
        self.services = [
            Demos(mesh, sign=key.sign, public_key=key.public_key().public_bytes_raw(), mesh_id=lambda: "mesh")
            for mesh, key in zip(self.meshes, keys.values(), strict=True)
        ]
        for number, (mesh, service) in enumerate(zip(self.meshes, self.services, strict=True)):
            mesh.me = msgspec.structs.replace(mesh.me, slots=slots[number] if slots else SLOTS)
            mesh.serve(RunTask, partial(self._work_in_slot, number, asyncio.Semaphore(mesh.me.slots)))
            service.serve()
        self.run_s = run_s if callable(run_s) else lambda _number: run_s
        self.program = program or (lambda example, state: color()(example, state=state))
        self.scoring_runs = Counter()
        self.on_run = lambda: None
        self.phase = ""
        self.reports = []
        self.began = {}  # the time of each phase
        self.seconds = 0.0
        self.busy_s = 0.0
        self.loop = InlineLoop()

    @property
    def runs(self):
        return sum(mesh.runs for mesh in self.meshes)

    async def _work_in_slot(self, number, slots, task, caller):
        async with slots:
            return await self.work(task, caller, number)

    async def work(self, task, _caller, number=0):
        self.on_run()
        seconds = self.run_s(number)
        await asyncio.sleep(seconds)
        self.busy_s += seconds
        example = unpack(task.example)
        state = msgspec.json.decode(task.state or b"{}")
        if state.get("demos") and task.options.cache:
            self.scoring_runs[task.example, task.state] += 1
        try:
            prediction = self.program(example, state)
        except ValueError as error:
            return TaskReply(error=TaskError("ValueError", str(error)))
        return TaskReply(pack(prediction), float(prediction["answer"] == example["answer"]), seconds=seconds)

    def select(self, train=TRAIN, k=3, weights=Weights(), **options):  # noqa: B008 - frozen
        found = []

        def report(progress):
            self.phase = progress.phase
            self.reports.append(progress)
            self.began.setdefault(progress.phase, self.loop.time())

        async def select():
            started = self.loop.time()
            chosen = await self.services[0].select("color", train, k=k, weights=weights, on_progress=report, **options)
            found.append(chosen)
            self.seconds = self.loop.time() - started

        run(self.loop, select())
        return found[0]
