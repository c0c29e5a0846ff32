"""Applies, measures and reverts controller proposals. The caller supplies statistics and the time.

    proposal --advise--> advised ------------ no longer proposed --> past
             --act-----> measured ----------- as expected ---------> kept
                            |                                          |
                            +-- worse than expected --> undone <-- operator

While a change is measured, its parameter can only move back. An undone change has a cooldown. The configured value
applies while a controller lacks data, while controllers disagree, after a clock jump, and on leaving "act" mode.

Invariant: in "act" mode, parameters stay within their bounds, whoever set them last.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec
import structlog

from meshnode.core.config.controllers import Kind, Settings
from meshnode.errors import InvalidInput, MeshError
from meshnode.node.controllers.decision_log import Book, Decision, State
from meshnode.node.controllers.parameters import Knob
from meshnode.node.controllers.proposals import Controller, Facts, Hold, Proposal, Value

REST_S = 600.0
PERSON_REST_S = 3600.0
ADVICE_S = 60.0  # minimum lifetime of advice
JUMP_S = 120.0  # a longer gap between steps counts as a clock jump
JUMP_HOLD_S = 60.0
DISAGREE_HOLD_S = 600.0
EARLY = 3  # measurements needed for an early rollback


log = structlog.get_logger("meshnode.controllers")


class _Turn(msgspec.Struct):
    """A parameter, its controllers and its pending decision."""

    knob: Knob
    controllers: tuple[Controller, ...]
    note: str = ""  # why the configured value holds
    held_until: float = 0.0
    proposal: Proposal | None = None  # the change being measured
    decision: Decision | None = None  # that change, or the open advice
    measured: list[float] = []
    proposed_at: float = 0.0  # when the advice was last given


class Engine:
    """The tuning engine of one node."""

    def __init__(self, book: Book, settings: dict[Kind, Settings]) -> None:
        self.book = book
        self._settings = settings
        self._turns: dict[str, _Turn] = {}
        self._looked_at: float | None = None
        for decision in list(book):
            if decision.state in ("advised", "measured"):
                self._end(decision, "past" if decision.state == "advised" else "kept", "the node restarted")

    # Parameters.

    def attach(self, knob: Knob, *controllers: Controller) -> None:
        """Add a parameter, replacing any with the same name."""
        self.detach(knob.name)
        self._turns[knob.name] = _Turn(knob, controllers)

    def detach(self, name: str) -> None:
        """Remove a parameter."""
        turn = self._turns.pop(name, None)
        if turn is not None and turn.decision is not None:
            self._end(turn.decision, "kept" if turn.proposal is not None else "past", "its parameter was removed")

    def mode_of(self, kind: Kind) -> Settings:
        """Return the mode and bounds of a controller kind."""
        return self._settings.get(kind, Settings())

    def set(self, kind: Kind, settings: Settings, now_s: float) -> None:
        """Change a kind's settings. Leaving "act" mode restores the configured values."""
        acted = self.mode_of(kind).mode == "act"
        self._settings[kind] = settings
        for turn in self._turns.values():
            if turn.knob.kind != kind:
                continue
            turn.note, turn.held_until = "", 0.0
            self._drop(turn, "the controller was reconfigured")
            if acted and settings.mode != "act":
                self._set(turn, turn.knob.fixed, f"the controller was set to {settings.mode}", now_s)

    # Evaluation.

    def step(self, facts: Facts, now_s: float) -> None:
        """Evaluate all parameters. Called every few seconds."""
        before, self._looked_at = self._looked_at, now_s
        jump_s = 0.0 if before is None else now_s - before
        if not -1.0 <= jump_s <= JUMP_S:
            for turn in self._turns.values():
                self._drop(turn, "the clock jumped before its effect was known")
                turn.held_until = now_s + JUMP_HOLD_S
                self._hold(turn, f"the clock jumped by {jump_s:+,.0f} s", now_s)
            return
        for name in list(self._turns):
            self.look(name, facts, now_s)

    def look(self, name: str, facts: Facts, now_s: float) -> None:
        """Evaluate one parameter."""
        turn = self._turns.get(name)
        if turn is None or (settings := self.mode_of(turn.knob.kind)).mode == "off":
            return
        self._measure(turn, facts, now_s)
        value = turn.knob.read()
        answers = [one.observe(facts, value, now_s) for one in turn.controllers]
        acts = settings.mode == "act"
        proposals = [one for one in answers if isinstance(one, Proposal) and (acts or not one.is_trial)]
        holds = [one for one in answers if isinstance(one, Hold)]
        if now_s < turn.held_until:
            return
        if acts and (allowed := turn.knob.within(value, settings)) not in (None, value):
            assert allowed is not None
            self._drop(turn, "its bounds changed")
            self._set(turn, allowed, "its bounds are {} to {}".format(*turn.knob.bounds(settings)), now_s)
            return
        if len({_side(value, one.after) for one in proposals}) > 1:
            turn.held_until = now_s + DISAGREE_HOLD_S
            told = "; ".join(f"to {one.after}, because {one.reason}" for one in proposals)
            self._drop(turn, "controllers disagree")
            self._hold(turn, f"controllers disagree: {told}", now_s)
        elif holds:
            self._drop(turn, holds[0].reason)
            self._hold(turn, holds[0].reason, now_s)
        else:
            turn.note = ""
            self._take(turn, proposals, value, settings, now_s)

    def _take(self, turn: _Turn, proposals: list[Proposal], value: Value, settings: Settings, now_s: float) -> None:
        proposal = proposals[0] if proposals else None
        if turn.proposal is not None and turn.decision is not None:
            way = _side(turn.decision.before, turn.decision.after)
            if proposal is None or proposal.after == value or _side(value, proposal.after) == way:
                return  # the effect of the last change is being measured
            self._drop(turn, "reversed before its effect was known")
        after = None if proposal is None else turn.knob.within(proposal.after, settings)
        if proposal is not None and (rest := self._rest(turn, proposal.after, now_s)) is not None:
            left = _in_words(rest.until - now_s)
            turn.note = f"{rest.before} to {rest.after} was undone (decision {rest.number}); not again for {left}"
            after = None
        elif proposal is not None and after == value:
            turn.note = f"at its bound; without it, it would be {proposal.after}"
        if proposal is None or after is None or after == value:
            if turn.decision is not None and now_s - turn.proposed_at > ADVICE_S:
                self._drop(turn, "no longer needed")
            return
        turn.proposed_at = now_s
        standing = turn.decision
        if standing is not None and (standing.after == after or now_s - standing.at < ADVICE_S):
            return
        self._drop(turn, "superseded by newer advice")
        decision = self._noted(turn, proposal, value, after, "advised", now_s)
        if settings.mode == "act":
            self._do(turn, proposal, decision, now_s)
        else:
            turn.decision, turn.proposal = decision, None
            self.book.write(decision)

    def _do(self, turn: _Turn, proposal: Proposal, decision: Decision, now_s: float) -> None:
        decision.state, decision.at = "measured", now_s
        self.book.write(decision)
        try:
            turn.knob.write(decision.after)
        except MeshError as error:
            self._undone(decision, f"it could not be done: {error}", now_s + REST_S)
            turn.decision = turn.proposal = None
            return
        turn.decision, turn.proposal, turn.measured = decision, proposal, []

    def _measure(self, turn: _Turn, facts: Facts, now_s: float) -> None:
        proposal, decision = turn.proposal, turn.decision
        if proposal is None or decision is None or now_s - decision.at <= proposal.measure_s / 2:
            return  # it has yet to take effect
        if proposal.figure in facts:
            turn.measured.append(facts[proposal.figure])
        is_over = now_s - decision.at >= proposal.measure_s
        if not is_over and len(turn.measured) < EARLY:
            return
        mean = sum(turn.measured) / len(turn.measured) if turn.measured else None
        is_broken = mean is not None and proposal.is_broken_by(mean)
        if not is_over and not is_broken:
            return
        decision.measured = None if mean is None else round(mean, 4)
        turn.proposal = turn.decision = None
        if is_broken:
            assert mean is not None
            before = turn.knob.within(decision.before, self.mode_of(turn.knob.kind))
            _write(turn.knob, decision.before if before is None else before)
            self._undone(
                decision, f"{proposal.figure} was {mean:.3g}, not {proposal.expected:.3g} as expected", now_s + REST_S
            )
        else:
            self._end(decision, "kept", "" if mean is not None else f"no measurement of {proposal.figure}")

    def _hold(self, turn: _Turn, reason: str, now_s: float) -> None:
        """Fall back to the configured value and record the reason."""
        turn.note = f"the configured value holds: {reason}"
        settings = self.mode_of(turn.knob.kind)
        if settings.mode == "act":
            fixed = turn.knob.within(turn.knob.fixed, settings)
            self._set(turn, turn.knob.fixed if fixed is None else fixed, turn.note, now_s)

    def _set(self, turn: _Turn, after: Value, reason: str, now_s: float) -> None:
        """Set a parameter without measuring the effect."""
        value = turn.knob.read()
        if value != after:
            given = Proposal(after=after, reason=reason, figure="", was=0.0, expected=0.0)
            decision = self._noted(turn, given, value, after, "kept", now_s)
            self.book.write(decision)
            _write(turn.knob, after)

    def _rest(self, turn: _Turn, value: Value, now_s: float) -> Decision | None:
        """Return the undone decision whose cooldown blocks this value, if any."""
        undone = (one for one in self.book if one.until > now_s and one.knob == turn.knob.name)
        return next((one for one in undone if one.is_repeated_by(value)), None)

    def _noted(
        self, turn: _Turn, proposal: Proposal, before: Value, after: Value, state: State, now_s: float
    ) -> Decision:
        return Decision(
            number=self.book.new_number(),
            at=now_s,
            kind=turn.knob.kind,
            knob=turn.knob.name,
            before=before,
            after=after,
            reason=proposal.reason,
            figure=proposal.figure,
            was=round(proposal.was, 4),
            expected=round(proposal.expected, 4),
            state=state,
        )

    def _drop(self, turn: _Turn, why: str) -> None:
        """Close a parameter's pending decision."""
        if turn.decision is not None:
            self._end(turn.decision, "past" if turn.proposal is None else "kept", why)
        turn.decision = turn.proposal = None

    def _end(self, decision: Decision, state: State, outcome: str) -> None:
        decision.state, decision.outcome = state, outcome
        self.book.write(decision)

    def _undone(self, decision: Decision, outcome: str, until: float) -> None:
        decision.until = until
        self._end(decision, "undone", outcome)

    # Operator actions.

    def undo(self, number: int, now_s: float) -> Decision:
        """Revert a change and later changes to its parameter, or dismiss advice. Raises InvalidInput."""
        decision, turn = self._known(number)
        if decision.state in ("undone", "past"):
            raise InvalidInput(f"decision {number} was already undone: {decision.outcome or 'it expired'}")
        later = [one for one in self.book if one.knob == decision.knob and one.number > number]
        if decision.state != "advised":
            turn.knob.write(decision.before)
            for one in later:
                if one.state in ("measured", "kept"):
                    self._end(one, "undone", f"decision {number} before it was undone")
        turn.decision = turn.proposal = None
        for one in later:
            if one.state == "advised":
                self._end(one, "past", f"decision {number} before it was undone")
        self._undone(decision, "undone by a person", now_s + PERSON_REST_S)
        return decision

    def take(self, number: int, now_s: float) -> Decision:
        """Apply open advice and measure its effect. Raises InvalidInput."""
        decision, turn = self._known(number)
        if decision.state != "advised" or turn.decision is not decision:
            raise InvalidInput(f"decision {number} is not open advice; see `meshnode advice`")
        given = Proposal(
            after=decision.after,
            reason=decision.reason,
            figure=decision.figure,
            was=decision.was,
            expected=decision.expected,
        )
        self._do(turn, given, decision, now_s)
        return decision

    def _known(self, number: int) -> tuple[Decision, _Turn]:
        decision = self.book.get(number)
        if decision is None:
            raise InvalidInput(f"there is no decision {number} here; see `meshnode advice`")
        turn = self._turns.get(decision.knob)
        if turn is None:
            raise InvalidInput(f"decision {number} is about {decision.knob}, which is no longer there")
        return decision, turn

    # Reporting.

    def describe(self) -> list[dict[str, Any]]:
        """Return each parameter's status as plain values."""
        return [self._described(turn) for _, turn in sorted(self._turns.items())]

    def _described(self, turn: _Turn) -> dict[str, Any]:
        knob, settings = turn.knob, self.mode_of(turn.knob.kind)
        least, most = (None, None) if knob.choices else knob.bounds(settings)
        return {
            "knob": knob.name,
            "kind": knob.kind,
            "mode": settings.mode,
            "value": knob.read(),
            "configured": knob.fixed,
            "min": least,
            "max": most,
            "choices": list(knob.choices),
            "note": turn.note,
        }


def plain(decisions: Iterable[Decision]) -> list[dict[str, Any]]:
    """Convert decisions to JSON-compatible dicts."""
    return [msgspec.structs.asdict(one) for one in decisions]


def _write(knob: Knob, value: Value) -> None:
    """Set a parameter, logging any failure; the next step reads the actual value."""
    try:
        knob.write(value)
    except MeshError as error:
        log.warning("failed to restore a parameter", knob=knob.name, to=value, error=str(error))


def _side(value: Value, after: Value) -> object:
    if isinstance(value, str) or isinstance(after, str):
        return after
    return after > value


def _in_words(seconds: float) -> str:
    return f"{seconds / 60:.0f} min" if seconds >= 90 else f"{seconds:.0f} s"
