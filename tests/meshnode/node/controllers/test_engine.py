"""Proposal handling with simulated time: bounds, effects, conflicts and operator actions."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshnode.core.config.controllers import ControllerSettings
from meshnode.errors import InvalidInput, MeshError
from meshnode.node.controllers.decision_log import FILE, MAX_DECISIONS, DecisionLog
from meshnode.node.controllers.engine import ADVICE_S, COOLDOWN_S, DISAGREE_HOLD_S, OPERATOR_COOLDOWN_S, TuningEngine
from meshnode.node.controllers.parameters import TunableParameter
from meshnode.node.controllers.proposals import Facts, Proposal, UseConfiguredValue, Value


class ScriptedController:
    """A controller that returns the proposal set by the test."""

    def __init__(self, proposal: Proposal | UseConfiguredValue | None = None) -> None:
        self.answer = proposal

    def observe(self, facts: Facts, value: Value, now_s: float) -> Proposal | UseConfiguredValue | None:
        return self.answer


def to(after: Value, *, worst: float | None = None) -> Proposal:
    return Proposal(after=after, reason=f"{after} is better", figure="wait", was=5.0, expected=1.0, worst=worst)


class Bench:
    """An engine with one parameter (1 to 8, configured as 2) that steps every 5 s."""

    def __init__(
        self, *controllers: ScriptedController, mode: str = "act", folder: Path | None = None, **bounds: float
    ) -> None:
        self.value: Value = 2
        self.refuses = False
        self.now_s = 1_000_000.0
        self.engine = TuningEngine(DecisionLog(folder), {"workers": ControllerSettings(mode=mode, **bounds)})  # type: ignore[arg-type]
        parameter = TunableParameter(
            name="workers", kind="workers", fixed=2, read=lambda: self.value, write=self.write, most=8
        )
        self.engine.attach(parameter, *controllers)

    def write(self, value: Value) -> None:
        if self.refuses:
            raise MeshError("no room")
        self.value = value

    def advance(self, seconds: float = 5.0, **facts: float) -> None:
        """Step the engine for `seconds`."""
        end = self.now_s + seconds
        while self.now_s < end:
            self.now_s += 5.0
            self.engine.step(facts, self.now_s)

    @property
    def decisions(self) -> list[tuple[Value, Value, str]]:
        """All decisions, the oldest first."""
        return [(one.before, one.after, one.state) for one in reversed(list(self.engine.decisions))]

    @property
    def note(self) -> str:
        return str(self.engine.describe()[0]["note"])


def test_advice_changes_nothing_and_is_given_once() -> None:
    controller = ScriptedController(to(4))
    bench = Bench(controller, mode="advise")
    bench.advance(600)
    assert (bench.value, bench.decisions) == (2, [(2, 4, "advised")])
    controller.answer = None
    bench.advance(ADVICE_S + 10)
    assert bench.decisions == [(2, 4, "past")]


def test_trials_are_applied_but_never_advised() -> None:
    trial = Proposal(after=4, reason="it may be better", figure="wait", was=5.0, expected=5.0, is_trial=True)
    advised, done = Bench(ScriptedController(trial), mode="advise"), Bench(ScriptedController(trial))
    for bench in (advised, done):
        bench.advance(5)
    assert (advised.decisions, done.value) == ([], 4)


def test_disabled_controller_makes_no_decisions() -> None:
    bench = Bench(ScriptedController(to(4)), mode="off")
    bench.advance(600)
    assert bench.decisions == []


def test_successful_change_is_kept_with_its_measured_effect() -> None:
    controller = ScriptedController(to(4, worst=6.0))
    bench = Bench(controller)
    bench.advance(5, wait=5.0)
    assert (bench.value, bench.decisions) == (4, [(2, 4, "measured")])
    controller.answer = None
    bench.advance(70, wait=1.5)
    assert (bench.value, bench.decisions) == (4, [(2, 4, "kept")])
    assert next(iter(bench.engine.decisions)).measured == 1.5


def test_regression_is_reverted_with_a_cooldown() -> None:
    bench = Bench(ScriptedController(to(4, worst=6.0)))
    bench.advance(70, wait=9.0)
    assert (bench.value, bench.decisions) == (2, [(2, 4, "undone")])
    assert next(iter(bench.engine.decisions)).outcome == "wait was 9, not 1 as expected"
    bench.advance(COOLDOWN_S - 80, wait=9.0)
    assert len(bench.decisions) == 1
    assert "2 to 4 was undone (decision 1); not again for" in bench.note
    bench.advance(90, wait=9.0)
    assert len(bench.decisions) == 2


def test_only_reversals_are_allowed_during_measurement() -> None:
    controller = ScriptedController(to(4))
    bench = Bench(controller)
    bench.advance(5)
    controller.answer = to(6)
    bench.advance(30)
    assert bench.value == 4
    controller.answer = to(3)
    bench.advance(5)
    assert bench.value == 3


def test_proposals_are_clamped_with_a_note() -> None:
    bench = Bench(ScriptedController(to(100)), max=5)
    bench.advance(600)
    assert (bench.value, bench.note) == (5, "at its bound; the unbounded value would be 100")


def test_new_settings_apply_immediately() -> None:
    bench = Bench(ScriptedController(to(8)))
    bench.advance(5)
    assert bench.value == 8
    bench.engine.set("workers", ControllerSettings(mode="act", max=3), bench.now_s)
    bench.advance(5)
    assert bench.value == 3
    bench.engine.set("workers", ControllerSettings(mode="advise"), bench.now_s)
    assert bench.value == 2
    assert next(iter(bench.engine.decisions)).reason == "the controller was set to advise"


def test_conflict_restores_the_configured_value() -> None:
    more, less = ScriptedController(to(5)), ScriptedController()
    bench = Bench(more, less)
    bench.advance(5)
    assert bench.value == 5
    more.answer, less.answer = to(8), to(1)
    bench.advance(5)
    assert bench.value == 2
    assert "controllers disagree: to 8, because 8 is better; to 1" in bench.note
    less.answer = None
    bench.advance(DISAGREE_HOLD_S - 10)
    assert bench.value == 2
    bench.advance(20)
    assert bench.value == 8


def test_hold_restores_the_configured_value() -> None:
    controller = ScriptedController(to(5))
    bench = Bench(controller)
    bench.advance(5)
    controller.answer = UseConfiguredValue("worker statistics are unavailable")
    bench.advance(5)
    assert (bench.value, bench.note) == (2, "using the configured value: worker statistics are unavailable")


@pytest.mark.parametrize("jump_s", [-3600.0, 86_400.0])
def test_after_the_clock_has_jumped_the_configured_value_holds_for_a_minute(jump_s: float) -> None:
    bench = Bench(ScriptedController(to(5)))
    bench.advance(5)
    bench.now_s += jump_s
    bench.advance(5)
    assert bench.value == 2
    assert "the clock jumped by" in bench.note
    bench.advance(65)
    assert bench.value == 5


def test_undo_also_reverts_later_changes() -> None:
    controller = ScriptedController(to(4))
    bench = Bench(controller)
    bench.advance(70)
    controller.answer = to(6)
    bench.advance(70)
    assert bench.value == 6
    bench.engine.undo(1, bench.now_s)
    assert (bench.value, bench.decisions) == (2, [(2, 4, "undone"), (4, 6, "undone")])
    bench.advance(OPERATOR_COOLDOWN_S - 10)
    assert bench.value == 2
    controller.answer = to(1)
    bench.advance(5)
    assert bench.value == 1, "the other way is free"
    with pytest.raises(InvalidInput, match="decision 1 was already undone: undone by an operator"):
        bench.engine.undo(1, bench.now_s)
    with pytest.raises(InvalidInput, match="there is no decision 77 here"):
        bench.engine.undo(77, bench.now_s)


def test_operator_accepts_or_dismisses_advice() -> None:
    bench = Bench(ScriptedController(to(4)), mode="advise")
    bench.advance(5)
    bench.engine.take(1, bench.now_s)
    bench.advance(120, wait=1.0)
    assert (bench.value, bench.decisions) == (4, [(2, 4, "kept")])
    with pytest.raises(InvalidInput, match="not open advice"):
        bench.engine.take(1, bench.now_s)
    other = Bench(ScriptedController(to(4)), mode="advise")
    other.advance(5)
    other.engine.undo(1, other.now_s)
    other.advance(600)
    assert other.decisions == [(2, 4, "undone")]


def test_failure_to_apply_is_recorded() -> None:
    bench = Bench(ScriptedController(to(4)))
    bench.refuses = True
    bench.advance(30)
    assert (bench.value, bench.decisions) == (2, [(2, 4, "undone")])
    assert next(iter(bench.engine.decisions)).outcome == "could not be applied: no room"


def test_decisions_and_undos_survive_a_restart(tmp_path: Path) -> None:
    bench = Bench(ScriptedController(to(4)), folder=tmp_path)
    bench.advance(5)
    bench.engine.undo(1, bench.now_s)
    with (tmp_path / FILE).open("ab") as file:
        file.write(b'{"number": 2, "at"')  # the process was killed here
    after = Bench(ScriptedController(to(4)), folder=tmp_path)
    after.advance(600)
    assert (after.value, after.decisions) == (2, [(2, 4, "undone")])
    after.advance(OPERATOR_COOLDOWN_S)
    assert after.decisions[1:] == [(2, 4, "kept")]
    assert [one.number for one in DecisionLog(tmp_path)] == [2, 1]


def test_decision_log_is_bounded_and_tolerates_write_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(ScriptedController(to(4)), folder=tmp_path)
    bench.advance(5)
    decision_log, decision = bench.engine.decisions, next(iter(bench.engine.decisions))
    for number in range(2, 5 * MAX_DECISIONS):
        decision.number = number
        decision_log.write(type(decision)(**{name: getattr(decision, name) for name in decision.__struct_fields__}))
    assert len(list(decision_log)) == MAX_DECISIONS
    assert len((tmp_path / FILE).read_bytes().splitlines()) <= 4 * MAX_DECISIONS
    monkeypatch.setattr(decision_log, "_path", tmp_path / "gone" / FILE)
    decision.number = 5 * MAX_DECISIONS
    decision_log.write(decision)
    assert decision_log.get(5 * MAX_DECISIONS) is decision
