"""Dashboard views of sessions and demo selection rounds.

Sessions and round outcomes come from the replicated log. Validators report voting progress over telemetry; a lost
report is superseded by the next one or by the log.

A session id is a credential, so only its hash is shown.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from consensus.machines.composite import Machine
from consensus.machines.rounds import RoundState
from consensus.selection.agreement import read
from meshnode.optimization.demos.progress import RoundProgress
from meshnode.state.sessions import key_of

MAX_SESSIONS = 50
MAX_ROUNDS = 8
STEPS = ("candidates", "commitments", "reveals", "vote", "decided")


def describe_sessions(machine: Machine) -> list[dict[str, Any]]:
    """List live sessions, newest first. `left_s` is relative to the time of the last log entry."""
    owned: dict[str, list[str]] = {}
    for variable in machine.variables:
        if variable.declaration.session:
            owned.setdefault(variable.declaration.session, []).append(variable.declaration.name)
    sessions = sorted(machine.sessions, key=lambda one: one.started, reverse=True)
    return [
        {
            "key": key_of(one.id),
            "owner": one.owner,
            "ttl_s": one.ttl_ms / 1000,
            "left_s": max(0, one.expires_ms - machine.log_ms) / 1000,
            "variables": owned.get(one.id, []),
            "metadata": dict(one.metadata),
        }
        for one in sessions[:MAX_SESSIONS]
    ]


class RoundReports:
    """The latest progress reports of recent rounds, by round and validator."""

    def __init__(self) -> None:
        self._reports: dict[str, dict[str, RoundProgress]] = {}

    def record(self, peer: str, reported: RoundProgress) -> None:
        """Record a progress report from a validator or the round's initiator."""
        self._reports.setdefault(reported.round_id, {})[peer] = reported
        while len(self._reports) > MAX_ROUNDS:
            del self._reports[next(iter(self._reports))]

    def describe(self, machine: Machine) -> list[dict[str, Any]]:
        """Return recent rounds, newest first, merging the reports with the log."""
        logged = {one.id: one for one in machine.rounds}
        ids = [*logged, *(one for one in self._reports if one not in logged)]
        return [_describe(one, logged.get(one), self._reports.get(one, {})) for one in ids[: -MAX_ROUNDS - 1 : -1]]


def _describe(round_id: str, state: RoundState | None, reported: Mapping[str, RoundProgress]) -> dict[str, Any]:
    # The most advanced report represents the round.
    furthest = max(reported.values(), key=_progress, default=None)
    participants = _participants(state)
    phase: str = "invited" if state is None else state.phase
    if furthest is not None and phase != "decided" and (state is None or furthest.phase in ("vote", "local", "ended")):
        phase = furthest.phase
    validators = list(state.validators) if state is not None else sorted(reported)
    certificate = state.certificate if state is not None else None
    if state is not None:
        program = state.rules.purpose
        quorum = state.round.quorum
    elif furthest is not None:
        program = furthest.program
        quorum = furthest.quorum
    else:
        program = ""
        quorum = 0
    return {
        "id": round_id,
        "program": program,
        "phase": phase,
        "validators": [
            {
                "id": one,
                "said": [step for step in STEPS if one in participants.get(step, ())],
                "votes": report.spoken
                if (report := reported.get(one)) is not None and report.phase == "vote"
                else None,
            }
            for one in validators
        ],
        "quorum": quorum,
        "votes": max((one.spoken for one in reported.values() if one.phase == "vote"), default=0),
        "iteration": max((one.iteration for one in reported.values()), default=0),
        "candidates": len(state.merged) if state is not None else 0,
        "best": max((one.best for one in reported.values() if one.best is not None), default=None),
        "reason": next((one.reason for one in reported.values() if one.reason), "") if phase != "decided" else "",
        "result": read(state.value, state.format).result_digest.hex()
        if state is not None and certificate is not None
        else "",
        "certificate": None
        if certificate is None
        else {"iteration": certificate.iteration, "signers": [signer for signer, _ in certificate.signatures]},
    }


def _participants(state: RoundState | None) -> dict[str, set[str]]:
    if state is None:
        return {}
    return {
        "candidates": set(state.submitted),
        "commitments": {one.node_id for one in state.commitments},
        "reveals": {one.node_id for one in state.reveals},
        "decided": {signer for signer, _ in state.certificate.signatures} if state.certificate is not None else set(),
    }


def _progress(reported: RoundProgress) -> int:
    if reported.phase in STEPS:
        return STEPS.index(reported.phase)
    return -1 if reported.phase == "invited" else len(STEPS)
