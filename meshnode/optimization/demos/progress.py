"""Progress events that each validator publishes on the telemetry channel.

    stop = mesh.subscribe(RoundProgress, lambda peer, progress: ...)

Each change publishes a full snapshot, so a lost event is harmless; the last one holds the outcome. Events are for
display only: the log is authoritative.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import ClassVar, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from consensus.machines.rounds import RoundState
from consensus.selection.agreement import read, result_of
from consensus.selection.scores import SCALE
from meshnode.core.text.counts import counted
from meshnode.mesh import ChannelName, Event

RoundPhase: TypeAlias = Literal["invited", "candidates", "commitments", "reveals", "vote", "decided", "local", "ended"]
RETAINED_ROUNDS = 8


class RoundProgress(Event, array_like=True, frozen=True, kw_only=True):
    """One validator's current view of a round.

    Attributes:
        phase: "invited", then the log's phases, then "vote". It ends as "decided" (by the mesh), "local" (the initiator
            fell back to local selection) or "ended" (this validator timed out).
        spoken: the validators that completed the phase; during voting, the most votes seen for one value.
        best: the best score so far; None before scores are revealed.
        result: the hex SHA-256 digest of the demos; empty before a decision.
        certificate: the same for the certificate.
        estimated_runs: in phase "invited", the program runs that the selection will take on all nodes together; 0 in a
            report of a wait before any invitation.
        reason: why the round ended without a decision, or what it is waiting for.
    """

    command: ClassVar[str] = "mesh.demos.round"
    channel: ClassVar[ChannelName] = "telemetry"

    round_id: str
    program: str
    phase: RoundPhase
    spoken: int = 0
    validators: int = 0
    quorum: int = 0
    candidates: int = 0
    scored: int = 0
    iteration: int = 0
    best: float | None = None
    result: str = ""
    certificate: str = ""
    reason: str = ""
    estimated_runs: int = 0


def progress_in(state: RoundState) -> RoundProgress:
    """Return a round's progress as far as the log shows it."""
    the_round, merged, proven = state.round, state.merged, state.certificate
    leading = result_of(merged, state.reveals, the_round, state.rules) if len(state.reveals) > 2 * the_round.f else ()
    return RoundProgress(
        round_id=state.id,
        program=state.rules.purpose,
        phase=state.phase,
        spoken=state.spoken if proven is None else len(proven.signatures),
        validators=the_round.n,
        quorum=the_round.quorum,
        candidates=len(merged),
        scored=len(merged) if state.commitments else 0,
        best=max((one.quality / SCALE for one in leading), default=None),
        result="" if proven is None else read(state.value, state.format).result_digest.hex(),
        certificate="" if proven is None else hashlib.sha256(msgspec.msgpack.encode(proven)).hexdigest(),
    )


class RoundProgressBoard:
    """Stores and publishes the latest progress of this node's recent rounds."""

    def __init__(self, publish: Callable[[RoundProgress], None]) -> None:
        self._publish = publish
        self._rounds: dict[str, RoundProgress] = {}

    def report(self, progress: RoundProgress) -> None:
        """Publish a round's progress if it changed."""
        if self._rounds.get(progress.round_id) == progress:
            return
        self._rounds.pop(progress.round_id, None)
        self._rounds[progress.round_id] = progress
        while len(self._rounds) > RETAINED_ROUNDS:
            del self._rounds[next(iter(self._rounds))]
        self._publish(progress)

    def rounds(self) -> list[RoundProgress]:
        """Return the recent rounds, most recently updated last."""
        return list(self._rounds.values())


def describe(progress: RoundProgress) -> str:
    """Format progress as one human-readable line."""
    of = f"{progress.spoken}/{progress.validators}"
    note = progress.reason and f"; {progress.reason}"
    match progress.phase:
        case "invited" if not (progress.spoken or progress.estimated_runs):
            return f"running the program{note}"
        case "invited":
            return f"inviting validators: {progress.spoken} responded{note}"
        case "candidates":
            return f"making candidates: {progress.candidates} from {of} validators{note}"
        case "commitments":
            done = progress.scored / max(1, progress.candidates)
            return f"scoring: {done:.0%} of the runs, {of} validators are done{note}"
        case "reveals":
            best = "" if progress.best is None else f", search score {100 * progress.best:.2f}"
            return f"scores revealed: {of} validators{best}"
        case "vote":
            return f"voting, iteration {progress.iteration}: {progress.spoken} of {progress.quorum} votes"
        case "decided":
            return (
                progress.reason
                or f"decided by the mesh: {progress.result[:16]}, certificate {progress.certificate[:16]}"
            )
        case "local" if progress.candidates:
            return f"selecting locally: {progress.scored / progress.candidates:.0%} scored{note}"
        case "local":
            return f"selecting locally: {progress.reason}"
    return f"over: {progress.reason}"


def plain(progress: RoundProgress) -> dict[str, object]:
    """Convert progress to a dict for JSON."""
    return {field: getattr(progress, field) for field in progress.__struct_fields__}


class SelectionProgress:
    """Passes the progress of one selection to its caller. round_id: that of its first round."""

    def __init__(
        self,
        board: RoundProgressBoard,
        program: str,
        round_id: str,
        on_progress: Callable[[RoundProgress], None] | None,
    ) -> None:
        self.round_id = round_id
        self._board = board
        self._program = program
        self._on_progress = on_progress or (lambda _progress: None)
        self._last: RoundProgress | None = None

    def report(self, progress: RoundProgress) -> None:
        """Pass on the progress of a round, if it has changed."""
        if progress != self._last:
            self._last = progress
            if progress.phase in ("invited", "local", "decided"):  # the validators publish the others
                self._board.report(progress)
            self._on_progress(progress)

    def note(self, waiting: str) -> None:
        """Add the reason why program runs outside a round wait."""
        last = self._last or RoundProgress(round_id=self.round_id, program=self._program, phase="invited")
        self._on_progress(_with_note(last, waiting))

    def note_test(self, examples: int) -> None:
        """Say that the test has started."""
        if self._last and self._last.phase in ("decided", "local"):
            self._last = _with_note(self._last, f"testing on {counted(examples, 'held-out example')}")
            self._on_progress(self._last)


def _with_note(progress: RoundProgress, note: str) -> RoundProgress:
    return replace(progress, reason="; ".join(filter(None, (progress.reason, note))))
