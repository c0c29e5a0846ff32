"""Runs a selection round in one process with the production validators, state machine and vote.

Sockets, Raft and worker processes are replaced by direct calls. `sockets` checks that real nodes reach the same digest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, cast

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from benchmarks.demos.task import PROGRAM, Model, embedded, teacher
from consensus.machines.rounds import OpenRound, RoundState
from consensus.selection.agreement import Rules, check_proof
from examples.docstrings import Example
from meshnode.core.node_identity import verify
from meshnode.core.serialization import pack, unpack
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.mesh import Caller, Mesh
from meshnode.optimization.demos import Selection
from meshnode.optimization.demos.journal import SignedMessageLog
from meshnode.optimization.demos.program_runner import CandidateRunner
from meshnode.optimization.demos.result import selection_of
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.optimization.demos.shared_scoring import ScoreRuns
from meshnode.optimization.demos.validator import Validator
from meshnode.optimization.demos.vote_message import VoteMessage
from tests.meshnode.optimization.demos.in_process import form

DEADLINE_S = 3600.0  # never reached, so results do not depend on machine speed
MakeBench = Callable[[Mesh, RoundSpec], CandidateRunner]


def _worker(model: Model) -> Callable[[RunTask, Caller], TaskReply]:
    @lru_cache(maxsize=256)  # a set is shown with several examples
    def with_state(state: bytes) -> Callable[[Example], bool]:
        return model(msgspec.json.decode(state).get("demos", ()))

    def run(task: RunTask, _caller: Caller) -> TaskReply:
        example = unpack(task.example)
        is_right = with_state(task.state or b"{}")(example)
        prediction = {"answer": example["answer"] if is_right else ""}  # wrong ones are never used
        return TaskReply(pack(prediction), None if task.metric is None else float(is_right))

    return run


class _Honest(CandidateRunner):
    """Honest validators of a deterministic program make the same search, so the first makes it for all.

    Each still makes its own share of the runs. search: shared by the validators of a round.
    """

    def __init__(self, mesh: Mesh, task: RoundSpec, search: list[asyncio.Future[tuple[int, ...]]]) -> None:
        super().__init__(mesh, task)
        self._shared = search

    async def scores(self, *given: Any) -> tuple[int, ...]:
        if not self._shared:
            self._shared.append(asyncio.ensure_future(super().scores(*given)))
        self.has_scored = True
        return await self._shared[0]


@dataclass(frozen=True)
class FinishedRound:
    """A finished round: its state, its selection, each node's scorer and the number of program runs."""

    state: RoundState
    chosen: Selection
    benches: dict[str, CandidateRunner]
    runs: int = 0


def task_of(round_id: str, train: Sequence[Example]) -> RoundSpec:
    """Build the task for a round's validators."""
    state = msgspec.json.encode(teacher(train))
    return RoundSpec(round_id, PROGRAM, "exact", pack([dict(one) for one in train]), DEADLINE_S, state=state)


async def run_round(
    task: RoundSpec,
    keys: Mapping[str, Ed25519PrivateKey],
    k: int,
    liars: Mapping[str, MakeBench] | None = None,
    model: Model = embedded,
) -> FinishedRound:
    """Hold a round; `liars`: node ids with what they run in place of a `CandidateRunner`. Raises RuntimeError if
    undecided.
    """
    meshes = form(keys, PROGRAM, _worker(model))
    log = next(iter(meshes.values())).state
    public = {name: key.public_key().public_bytes_raw() for name, key in keys.items()}
    await log.propose(OpenRound(task.round_id, "study", public, Rules(task.program, k)))
    honest = partial(_Honest, search=[])
    validators: list[Validator] = []
    benches: dict[str, CandidateRunner] = {}
    for name, key in keys.items():
        mesh = cast("Mesh", meshes[name])  # as much of one as a validator uses
        benches[name] = (liars or {}).get(name, honest)(mesh, task)
        validator = Validator(mesh, task, key.sign, SignedMessageLog(None), bench=benches[name])
        mesh.serve(VoteMessage, lambda vote, caller, own=validator: own.receive(caller.peer, vote.raw))
        mesh.serve(ScoreRuns, lambda request, _, own=validator: own.outcomes(request.runs))
        validators.append(validator)
    await asyncio.gather(*(validator.run() for validator in validators))
    state = log.machine.rounds.get(task.round_id)
    proof = state.proof() if state is not None else None
    if state is None or proof is None:
        raise RuntimeError(f"the round {task.round_id} was not decided")
    # Not `of_proof`: nodes may have been given others' ids (see `sockets`), which are not the hashes of these keys.
    chosen = selection_of(check_proof(proof, verify), decided="mesh", round_id=task.round_id, proof=proof)
    return FinishedRound(state, chosen, benches, sum(mesh.runs for mesh in meshes.values()))
