"""Reads a program's own instructions from a worker, because a client has no app."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from meshnode.core.fan_out import request_all
from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_json
from meshnode.errors import InvalidInput, MeshError, UnknownMethod
from meshnode.evaluation.coordinator import Evaluation, Settings
from meshnode.evaluation.options import NO_METRIC
from meshnode.evaluation.scheduler.effects import Send
from meshnode.evaluation.scheduler.eligible_nodes import can_run
from meshnode.evaluation.scheduler.executor import HostFailure
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.mesh import Mesh
from meshnode.optimization.reflective import Messages
from meshnode.optimization.state_precheck import NO_INPUTS, was_built
from meshnode.programs.tasks.observation import TaskOptions

TIMEOUT_S = 30.0
#: The oldest releases ignore the first option. The second makes them return an empty prediction without a run.
_OPTIONS = TaskOptions(finds_budget_gaps=True, prediction=pack({}))


class _FindInstructions(Evaluation):
    def task(self, send: Send) -> RunTask:
        return replace(super().task(send), options=_OPTIONS)

    def judge(self, send: Send, reply: TaskReply) -> HostFailure | None:
        if reply.error is None and "instructions" not in unpack(reply.prediction):
            raise UnknownMethod("the strategy 'gepa' needs a newer meshnode on a node with this program; upgrade one")
        return super().judge(send, reply)


async def instructions_of(
    mesh: Mesh, program: str, settings: Settings
) -> tuple[str | dict[str, str] | None, Messages | None]:
    """Return the instructions of a DSPy program in a state, by predictor if it has several. None for a plain one.

    Also return the template of the prompt of DSPy's proposer, if the worker has one.
    """
    once = replace(settings, metric=NO_METRIC, keep_results=True, pace=None, good_examples=None)
    [row] = (await _FindInstructions(mesh, program, [{"with_reflection_prompt": True}], once).run()).results
    if row.error is not None:
        raise MeshError(f"cannot read the instructions of {program!r}: {row.error.message}")
    found: str | dict[str, str] | None = row.prediction["instructions"]
    if isinstance(found, dict):
        await _require_support(mesh, program, found, settings.tags)
    return found, row.prediction.get("reflection_prompt")


async def _require_support(mesh: Mesh, program: str, instructions: dict[str, str], tags: Mapping[str, str]) -> None:
    """Raise InvalidInput if a node cannot load instructions by predictor: its rows would all score 0."""
    members = {one.node_id: one.name for one in mesh.members() if can_run(one, program, tags)}
    task = RunTask(program, NO_INPUTS, to_json({"instructions": instructions}))
    errors = (await request_all(mesh, members, task, timeout_s=TIMEOUT_S)).errors
    if names := [members[peer] for peer, one in errors.items() if isinstance(one, InvalidInput) and not was_built(one)]:
        raise InvalidInput(f"instructions for several predictors need a newer meshnode; upgrade {', '.join(names)}")
