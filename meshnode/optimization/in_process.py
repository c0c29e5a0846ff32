"""Lets the search run a program that only this process has, without a node."""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any, Protocol, cast

from consensus.machines.runs import RunRecords
from meshnode.errors import UnknownMethod
from meshnode.evaluation.results import Spent
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.mesh import Member, Mesh
from meshnode.optimization.reflective.reflection_tasks import Reflection
from meshnode.optimization.search_space import State
from meshnode.optimization.teacher_demos import Steps
from meshnode.programs.adapters import Predictor

LABELED_STEPS = "mesh.labeled"


class InProcessProgram(Protocol):
    """Stands in for the workers and the model gateway.

    slots: how many tasks it runs concurrently. inputs: the fields that it takes. demos: those that it was built with.
    predictors: those that a candidate's demos are given to.
    """

    slots: int
    inputs: list[str]
    demos: list[dict[str, Any]]
    predictors: list[Predictor]

    async def run(self, task: RunTask) -> TaskReply:
        """Run and score one example."""

    async def reflect(self, task: RunTask) -> TaskReply:
        """Run a task from `reflection_task`. Its prediction has the new instruction under "output"."""

    def reflection_task(self, reflection: Reflection) -> tuple[State, Mapping[str, Any]]:
        """Return the state and the example of a reflection's task."""

    def instructions_of(self, state: State) -> dict[str, str]:
        """Return the instructions in a state, by predictor."""

    def readable(self, example: Mapping[str, Any], prediction: Any) -> tuple[Mapping[str, Any], Any]:
        """Return an example and its row's prediction as the script knows them."""

    def steps_of(self, prediction: Mapping[str, Any]) -> Steps:
        """Return the steps of a row's run. Its demo may name some under `LABELED_STEPS`; see `teacher_demos`."""

    def spent(self) -> Spent | None:
        """Return the usage so far, or None if there is none."""


class _Alone:
    """The part of `Mesh` that a local evaluation uses: one member, no limits and no services."""

    def __init__(self, program: str, slots: int) -> None:
        self.me = Member(
            name="local", node_id="local", state="alive", address="", programs=frozenset({program}), slots=slots
        )
        self.state = SimpleNamespace(machine=SimpleNamespace(ledger=(), runs=RunRecords()))

    def members(self) -> list[Member]:
        return [self.me]

    async def request(self, _peer: str, message: Any, **_options: Any) -> Any:
        raise UnknownMethod(f"{message.command} needs a node")


def lone_mesh(program: str, slots: int) -> Mesh:
    """Return a mesh of only this process, for a search with an `InProcessProgram` and `distributed=False`."""
    return cast("Mesh", _Alone(program, slots))
