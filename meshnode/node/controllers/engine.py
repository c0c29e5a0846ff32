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

from meshnode.core.config.controllers import ControllerSettings, Kind
from meshnode.core.logs import get_logger
from meshnode.errors import InvalidInput, MeshError
from meshnode.node.controllers.decision_log import Decision, DecisionLog, State
from meshnode.node.controllers.parameters import TunableParameter
from meshnode.node.controllers.proposals import Controller, Facts, Proposal, UseConfiguredValue, Value

COOLDOWN_S = 600.0
OPERATOR_COOLDOWN_S = 3600.0
ADVICE_S = 60.0  # minimum lifetime of advice
JUMP_S = 120.0  # a longer gap between steps counts as a clock jump
JUMP_HOLD_S = 60.0
DISAGREE_HOLD_S = 600.0
EARLY = 3  # measurements needed for an early rollback


log = get_logger("meshnode.controllers")


class _Tuning(msgspec.Struct):
    """A parameter, its controllers and its pending decision."""

    parameter: TunableParameter
    controllers: tuple[Controller, ...]
    note: str = ""  # why the configured value holds
    held_until: float = 0.0
    proposal: Proposal | None = None  # the change being measured
    decision: Decision | None = None  # that change, or the open advice
    measured: list[float] = []
    proposed_at: float = 0.0  # when the advice was last given


class TuningEngine:
    """The tuning engine of one node."""

    def __init__(self, decision_log: DecisionLog, settings: dict[Kind, ControllerSettings]) -> None:
        self.decisions = decision_log
        self._settings = settings
        self._tunings: dict[str, _Tuning] = {}
        self._stepped_at: float | None = None
        for decision in list(decision_log):
            if decision.state in ("advised", "measured"):
                self._end(decision, "past" if decision.state == "advised" else "kept", "the node restarted")

    # Parameters.

    def attach(self, parameter: TunableParameter, *controllers: Controller) -> None:
        """Add a parameter, replacing any with the same name."""
        self.detach(parameter.name)
        self._tunings[parameter.name] = _Tuning(parameter, controllers)

    def detach(self, name: str) -> None:
        """Remove a parameter."""
        tuning = self._tunings.pop(name, None)
        if tuning is not None and tuning.decision is not None:
            self._end(tuning.decision, "kept" if tuning.proposal is not None else "past", "its parameter was removed")

    def mode_of(self, kind: Kind) -> ControllerSettings:
        """Return the mode and bounds of a controller kind."""
        return self._settings.get(kind, ControllerSettings())

    def set(self, kind: Kind, settings: ControllerSettings, now_s: float) -> None:
        """Change a kind's settings. Leaving "act" mode restores the configured values."""
        acted = self.mode_of(kind).mode == "act"
        self._settings[kind] = settings
        for tuning in self._tunings.values():
            if tuning.parameter.kind != kind:
                continue
            tuning.note, tuning.held_until = "", 0.0
            self._drop(tuning, "the controller was reconfigured")
            if acted and settings.mode != "act":
                self._set(tuning, tuning.parameter.fixed, f"the controller was set to {settings.mode}", now_s)

    # Evaluation.

    def step(self, facts: Facts, now_s: float) -> None:
        """Evaluate all parameters. Called every few seconds."""
        before, self._stepped_at = self._stepped_at, now_s
        jump_s = 0.0 if before is None else now_s - before
        if not -1.0 <= jump_s <= JUMP_S:
            for tuning in self._tunings.values():
                self._drop(tuning, "the clock jumped before its effect was known")
                tuning.held_until = now_s + JUMP_HOLD_S
                self._hold(tuning, f"the clock jumped by {jump_s:+,.0f} s", now_s)
            return
        for name in list(self._tunings):
            self.evaluate(name, facts, now_s)

    def evaluate(self, name: str, facts: Facts, now_s: float) -> None:
        """Evaluate one parameter."""
        tuning = self._tunings.get(name)
        if tuning is None or (settings := self.mode_of(tuning.parameter.kind)).mode == "off":
            return
        self._measure(tuning, facts, now_s)
        value = tuning.parameter.read()
        answers = [one.observe(facts, value, now_s) for one in tuning.controllers]
        acts = settings.mode == "act"
        proposals = [one for one in answers if isinstance(one, Proposal) and (acts or not one.is_trial)]
        holds = [one for one in answers if isinstance(one, UseConfiguredValue)]
        if now_s < tuning.held_until:
            return
        if acts and (allowed := tuning.parameter.clamp(value, settings)) not in (None, value):
            assert allowed is not None
            self._drop(tuning, "its bounds changed")
            self._set(tuning, allowed, "its bounds are {} to {}".format(*tuning.parameter.bounds(settings)), now_s)
            return
        if len({_direction(value, one.after) for one in proposals}) > 1:
            tuning.held_until = now_s + DISAGREE_HOLD_S
            reasons = "; ".join(f"to {one.after}, because {one.reason}" for one in proposals)
            self._drop(tuning, "controllers disagree")
            self._hold(tuning, f"controllers disagree: {reasons}", now_s)
        elif holds:
            self._drop(tuning, holds[0].reason)
            self._hold(tuning, holds[0].reason, now_s)
        else:
            tuning.note = ""
            self._take(tuning, proposals, value, settings, now_s)

    def _take(
        self, tuning: _Tuning, proposals: list[Proposal], value: Value, settings: ControllerSettings, now_s: float
    ) -> None:
        proposal = proposals[0] if proposals else None
        if tuning.proposal is not None and tuning.decision is not None:
            direction = _direction(tuning.decision.before, tuning.decision.after)
            if proposal is None or proposal.after == value or _direction(value, proposal.after) == direction:
                return  # the effect of the last change is being measured
            self._drop(tuning, "reversed before its effect was known")
        after = None if proposal is None else tuning.parameter.clamp(proposal.after, settings)
        if proposal is not None and (cooldown := self._cooldown(tuning, proposal.after, now_s)) is not None:
            left = _format_duration(cooldown.until - now_s)
            tuning.note = (
                f"{cooldown.before} to {cooldown.after} was undone (decision {cooldown.number}); not again for {left}"
            )
            after = None
        elif proposal is not None and after == value:
            tuning.note = f"at its bound; the unbounded value would be {proposal.after}"
        if proposal is None or after is None or after == value:
            if tuning.decision is not None and now_s - tuning.proposed_at > ADVICE_S:
                self._drop(tuning, "no longer needed")
            return
        tuning.proposed_at = now_s
        pending = tuning.decision
        if pending is not None and (pending.after == after or now_s - pending.at < ADVICE_S):
            return
        self._drop(tuning, "superseded by newer advice")
        decision = self._new_decision(tuning, proposal, value, after, "advised", now_s)
        if settings.mode == "act":
            self._apply(tuning, proposal, decision, now_s)
        else:
            tuning.decision, tuning.proposal = decision, None
            self.decisions.write(decision)

    def _apply(self, tuning: _Tuning, proposal: Proposal, decision: Decision, now_s: float) -> None:
        decision.state, decision.at = "measured", now_s
        self.decisions.write(decision)
        try:
            tuning.parameter.write(decision.after)
        except MeshError as error:
            self._undone(decision, f"could not be applied: {error}", now_s + COOLDOWN_S)
            tuning.decision = tuning.proposal = None
            return
        tuning.decision, tuning.proposal, tuning.measured = decision, proposal, []

    def _measure(self, tuning: _Tuning, facts: Facts, now_s: float) -> None:
        proposal, decision = tuning.proposal, tuning.decision
        if proposal is None or decision is None or now_s - decision.at <= proposal.measure_s / 2:
            return  # it has yet to take effect
        if proposal.figure in facts:
            tuning.measured.append(facts[proposal.figure])
        is_over = now_s - decision.at >= proposal.measure_s
        if not is_over and len(tuning.measured) < EARLY:
            return
        mean = sum(tuning.measured) / len(tuning.measured) if tuning.measured else None
        is_broken = mean is not None and proposal.is_broken_by(mean)
        if not is_over and not is_broken:
            return
        decision.measured = None if mean is None else round(mean, 4)
        tuning.proposal = tuning.decision = None
        if is_broken:
            assert mean is not None
            before = tuning.parameter.clamp(decision.before, self.mode_of(tuning.parameter.kind))
            _write(tuning.parameter, decision.before if before is None else before)
            self._undone(
                decision,
                f"{proposal.figure} was {mean:.3g}, not {proposal.expected:.3g} as expected",
                now_s + COOLDOWN_S,
            )
        else:
            self._end(decision, "kept", "" if mean is not None else f"no measurement of {proposal.figure}")

    def _hold(self, tuning: _Tuning, reason: str, now_s: float) -> None:
        """Fall back to the configured value and record the reason."""
        tuning.note = f"using the configured value: {reason}"
        settings = self.mode_of(tuning.parameter.kind)
        if settings.mode == "act":
            fixed = tuning.parameter.clamp(tuning.parameter.fixed, settings)
            self._set(tuning, tuning.parameter.fixed if fixed is None else fixed, tuning.note, now_s)

    def _set(self, tuning: _Tuning, after: Value, reason: str, now_s: float) -> None:
        """Set a parameter without measuring the effect."""
        value = tuning.parameter.read()
        if value != after:
            given = Proposal(after=after, reason=reason, figure="", was=0.0, expected=0.0)
            decision = self._new_decision(tuning, given, value, after, "kept", now_s)
            self.decisions.write(decision)
            _write(tuning.parameter, after)

    def _cooldown(self, tuning: _Tuning, value: Value, now_s: float) -> Decision | None:
        """Return the undone decision whose cooldown blocks this value, if any."""
        undone = (one for one in self.decisions if one.until > now_s and one.knob == tuning.parameter.name)
        return next((one for one in undone if one.is_repeated_by(value)), None)

    def _new_decision(
        self, tuning: _Tuning, proposal: Proposal, before: Value, after: Value, state: State, now_s: float
    ) -> Decision:
        return Decision(
            number=self.decisions.new_number(),
            at=now_s,
            kind=tuning.parameter.kind,
            knob=tuning.parameter.name,
            before=before,
            after=after,
            reason=proposal.reason,
            figure=proposal.figure,
            was=round(proposal.was, 4),
            expected=round(proposal.expected, 4),
            state=state,
        )

    def _drop(self, tuning: _Tuning, why: str) -> None:
        """Close a parameter's pending decision."""
        if tuning.decision is not None:
            self._end(tuning.decision, "past" if tuning.proposal is None else "kept", why)
        tuning.decision = tuning.proposal = None

    def _end(self, decision: Decision, state: State, outcome: str) -> None:
        decision.state, decision.outcome = state, outcome
        self.decisions.write(decision)

    def _undone(self, decision: Decision, outcome: str, until: float) -> None:
        decision.until = until
        self._end(decision, "undone", outcome)

    # Operator actions.

    def undo(self, number: int, now_s: float) -> Decision:
        """Revert a change and later changes to its parameter, or dismiss advice. Raises InvalidInput."""
        decision, tuning = self._known(number)
        if decision.state in ("undone", "past"):
            raise InvalidInput(f"decision {number} was already undone: {decision.outcome or 'it expired'}")
        later = [one for one in self.decisions if one.knob == decision.knob and one.number > number]
        if decision.state != "advised":
            tuning.parameter.write(decision.before)
            for one in later:
                if one.state in ("measured", "kept"):
                    self._end(one, "undone", f"the earlier decision {number} was undone")
        tuning.decision = tuning.proposal = None
        for one in later:
            if one.state == "advised":
                self._end(one, "past", f"the earlier decision {number} was undone")
        self._undone(decision, "undone by an operator", now_s + OPERATOR_COOLDOWN_S)
        return decision

    def take(self, number: int, now_s: float) -> Decision:
        """Apply open advice and measure its effect. Raises InvalidInput."""
        decision, tuning = self._known(number)
        if decision.state != "advised" or tuning.decision is not decision:
            raise InvalidInput(f"decision {number} is not open advice; see `meshnode advice`")
        given = Proposal(
            after=decision.after,
            reason=decision.reason,
            figure=decision.figure,
            was=decision.was,
            expected=decision.expected,
        )
        self._apply(tuning, given, decision, now_s)
        return decision

    def _known(self, number: int) -> tuple[Decision, _Tuning]:
        decision = self.decisions.get(number)
        if decision is None:
            raise InvalidInput(f"there is no decision {number} here; see `meshnode advice`")
        tuning = self._tunings.get(decision.knob)
        if tuning is None:
            raise InvalidInput(f"decision {number} is about {decision.knob}, which no longer exists")
        return decision, tuning

    # Reporting.

    def describe(self) -> list[dict[str, Any]]:
        """Return each parameter's status as plain values."""
        return [self._described(tuning) for _, tuning in sorted(self._tunings.items())]

    def _described(self, tuning: _Tuning) -> dict[str, Any]:
        parameter, settings = tuning.parameter, self.mode_of(tuning.parameter.kind)
        least, most = (None, None) if parameter.choices else parameter.bounds(settings)
        return {
            "knob": parameter.name,
            "kind": parameter.kind,
            "mode": settings.mode,
            "value": parameter.read(),
            "configured": parameter.fixed,
            "min": least,
            "max": most,
            "choices": list(parameter.choices),
            "note": tuning.note,
        }


def plain(decisions: Iterable[Decision]) -> list[dict[str, Any]]:
    """Convert decisions to JSON-compatible dicts."""
    return [msgspec.structs.asdict(one) for one in decisions]


def _write(parameter: TunableParameter, value: Value) -> None:
    """Set a parameter, logging any failure; the next step reads the actual value."""
    try:
        parameter.write(value)
    except MeshError as error:
        log.warning("failed to restore a parameter", knob=parameter.name, to=value, error=str(error))


def _direction(value: Value, after: Value) -> object:
    if isinstance(value, str) or isinstance(after, str):
        return after
    return after > value


def _format_duration(seconds: float) -> str:
    return f"{seconds / 60:.0f} min" if seconds >= 90 else f"{seconds:.0f} s"
