"""Runs a selection round in one process with the production validators, state machine and vote.

Sockets, Raft and worker processes are replaced by direct calls. `sockets` checks that real nodes reach the same digest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import cast

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from benchmarks.demos.task import PROGRAM, Quick, teacher
from consensus.bft.messages import digest_of
from consensus.machines.composite import Machine
from consensus.machines.rounds import OpenRound, RoundState
from consensus.raft import client_sessions as clients
from consensus.selection.agreement import Rules, check_proof
from examples.docstrings import Example
from meshnode.core.node_identity import node_id_of, verify
from meshnode.core.serialization import pack, unpack
from meshnode.evaluation import metrics
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.mesh import Member, Mesh, State
from meshnode.optimisation.demos import Selection
from meshnode.optimisation.demos.journal import SignedMessageLog
from meshnode.optimisation.demos.program_runner import CandidateRunner
from meshnode.optimisation.demos.result import selection_of
from meshnode.optimisation.demos.round_spec import RoundSpec
from meshnode.optimisation.demos.validator import Validator
from meshnode.optimisation.demos.vote_message import VoteMessage
from tests.meshnode.instant_state import InstantState

DEADLINE_S = 3600.0  # never reached, so results do not depend on machine speed
MakeBench = Callable[[Mesh, RoundSpec], CandidateRunner]


@lru_cache(maxsize=256)  # some demos are shown with several examples
def _shown(state: bytes) -> Quick:
    return Quick(msgspec.json.decode(state).get("demos", ()))


_KEPT = 1 << 17
_answers: dict[bytes, tuple[bytes, float]] = {}  # keyed by request digest to save memory


def _answer(state: bytes, packed: bytes) -> tuple[bytes, float]:
    """Return the prediction and score, cached across validators because the model is deterministic."""
    asked = digest_of(state + packed)
    if asked not in _answers:
        if len(_answers) >= _KEPT:
            _answers.clear()
        example = unpack(packed)
        prediction = {"answer": _shown(state).answer(example["docstring"])}
        _answers[asked] = pack(prediction), float(metrics.exact(example, prediction))
    return _answers[asked]


@dataclass
class ValidatorMeshStub:
    """One validator's mesh stub. `everyone` maps node IDs to all stubs, including this one."""

    me: Member
    state: State
    everyone: dict[str, ValidatorMeshStub] = field(repr=False)
    runs: int = 0
    hear: Callable[[str, bytes], None] = lambda _peer, _raw: None

    async def request(self, _peer: str, message: RunTask, *, timeout_s: float) -> TaskReply:  # noqa: ARG002 - a Mesh's
        """Run a task as this node's worker would."""
        self.runs += 1
        prediction, score = _answer(message.state or b"{}", message.example)
        return TaskReply(prediction, score if message.metric is not None else None)

    async def cast(self, peer: str, message: VoteMessage) -> None:
        """Deliver a vote message directly."""
        self.everyone[peer].hear(self.me.node_id, message.raw)


@dataclass(frozen=True)
class FinishedRound:
    """A finished round: its state, its selection, each node's scorer and the number of program runs."""

    state: RoundState
    chosen: Selection
    benches: dict[str, CandidateRunner]
    runs: int = 0


def keys_of(seed: int, nodes: int) -> dict[str, Ed25519PrivateKey]:
    """Derive deterministic keys from a seed, by node ID."""
    keys = [Ed25519PrivateKey.from_private_bytes(digest_of(f"node {n} of seed {seed}".encode())) for n in range(nodes)]
    return {node_id_of(key.public_key().public_bytes_raw()): key for key in keys}


def task_of(round_id: str, train: Sequence[Example]) -> RoundSpec:
    """Build the task for a round's validators."""
    state = msgspec.json.encode(teacher(train))
    return RoundSpec(round_id, PROGRAM, "exact", pack([dict(one) for one in train]), DEADLINE_S, state=state)


async def run_round(
    task: RoundSpec, keys: Mapping[str, Ed25519PrivateKey], k: int, liars: Mapping[str, MakeBench] | None = None
) -> FinishedRound:
    """Hold a round; `liars`: node ids with what they run in place of a `CandidateRunner`. Raises RuntimeError if
    undecided.
    """
    log = InstantState()
    log.machine = Machine(verify=verify)  # one that takes part in rounds
    log.machine.apply(1, clients.encode(clients.Open()))
    public = {name: key.public_key().public_bytes_raw() for name, key in keys.items()}
    await log.propose(OpenRound(task.round_id, "study", public, Rules(task.program, k)))
    desks: dict[str, ValidatorMeshStub] = {}
    validators: list[Validator] = []
    benches: dict[str, CandidateRunner] = {}
    for name, key in keys.items():
        me = Member(name=name, node_id=name, state="alive", address="", programs=frozenset({PROGRAM}), slots=4)
        desks[name] = ValidatorMeshStub(me, log, desks)
        mesh = cast("Mesh", desks[name])  # as much of one as a validator uses
        benches[name] = (liars or {}).get(name, CandidateRunner)(mesh, task)
        validator = Validator(mesh, task, key.sign, SignedMessageLog(None), bench=benches[name])
        desks[name].hear = validator.receive
        validators.append(validator)
    await asyncio.gather(*(validator.run() for validator in validators))
    state = log.machine.rounds.get(task.round_id)
    proof = state.proof() if state is not None else None
    if state is None or proof is None:
        raise RuntimeError(f"the round {task.round_id} was not decided")
    # Not `of_proof`: nodes may have been given others' ids (see `sockets`), which are not the hashes of these keys.
    chosen = selection_of(check_proof(proof, verify), decided="mesh", round_id=task.round_id, proof=proof)
    return FinishedRound(state, chosen, benches, sum(desk.runs for desk in desks.values()))
