"""Progress events that each validator publishes on the telemetry channel.

    stop = mesh.subscribe(RoundProgress, lambda peer, progress: ...)

Each change publishes a full snapshot, so a lost event is harmless; the last one holds the outcome. Events are for
display only: the log is authoritative.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar, Literal, TypeAlias

from meshnode.mesh import ChannelName, Event

RoundPhase: TypeAlias = Literal["invited", "candidates", "commitments", "reveals", "vote", "decided", "local", "ended"]
KEPT_ROUNDS = 8


class RoundProgress(Event, array_like=True, frozen=True, kw_only=True):
    """One validator's current view of a round.

    phase: "invited", then the log's phases, then "vote". It ends as "decided" (by the mesh), "local" (the initiator
    fell back to local selection) or "ended" (this validator timed out).
    spoken: the validators that completed the phase; during voting, the most votes seen for one value.
    best: the best candidate's score so far, 0 to 1; None before scores are revealed.
    result, certificate: hex SHA-256 digests of the demos and the certificate; empty before a decision.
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


class Board:
    """Stores and publishes the latest progress of this node's recent rounds."""

    def __init__(self, publish: Callable[[RoundProgress], None]) -> None:
        self._publish = publish
        self._rounds: dict[str, RoundProgress] = {}
        self._listeners: list[Callable[[RoundProgress], None]] = []

    def tell(self, told: RoundProgress) -> None:
        """Publish a round's progress if it changed."""
        if self._rounds.get(told.round_id) == told:
            return
        self._rounds.pop(told.round_id, None)
        self._rounds[told.round_id] = told
        while len(self._rounds) > KEPT_ROUNDS:
            del self._rounds[next(iter(self._rounds))]
        self._publish(told)
        for listener in list(self._listeners):
            listener(told)

    def rounds(self) -> list[RoundProgress]:
        """Return the recent rounds, most recently updated last."""
        return list(self._rounds.values())

    def listen(self, listener: Callable[[RoundProgress], None]) -> Callable[[], None]:
        """Subscribe to this node's progress events. Return a function that unsubscribes."""
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)


def describe(told: RoundProgress) -> str:
    """Format progress as one human-readable line."""
    of = f"{told.spoken}/{told.validators}"
    match told.phase:
        case "invited":
            return f"asking for validators: {told.spoken} answered"
        case "candidates":
            return f"candidates: {told.candidates} from {of} validators"
        case "commitments":
            return f"scoring {told.candidates} candidates: {told.scored} scored here, {of} validators are done"
        case "reveals":
            best = "" if told.best is None else f", best {told.best:.3f}"
            return f"scores shown: {of} validators{best}"
        case "vote":
            return f"voting, iteration {told.iteration}: {told.spoken} of {told.quorum} votes"
        case "decided":
            return f"decided by the mesh: {told.result[:16]}, certificate {told.certificate[:16]}"
        case "local":
            return f"choosing alone: {told.reason}"
    return f"over: {told.reason}"


def plain(told: RoundProgress) -> dict[str, object]:
    """Convert progress to a dict for JSON."""
    return {field: getattr(told, field) for field in told.__struct_fields__}
