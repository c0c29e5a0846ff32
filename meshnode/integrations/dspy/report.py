"""The report that the optimizers of `meshnode.dspy` attach to their result."""

from __future__ import annotations

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import dspy
import msgspec

from meshnode.core.logs import get_logger
from meshnode.core.text.money import dollars
from meshnode.integrations.dspy.compact_predictor import format_of
from meshnode.integrations.dspy.nearest import WithNearestDemos
from meshnode.integrations.dspy.structure import named_predictors
from meshnode.jobs.startup._meshnode_evaluations import report_result
from meshnode.optimization.demo_kinds import RETRIEVAL_NOTICE
from meshnode.optimization.pipeline.report import held_out_pairs
from meshnode.optimization.results import HeldOut
from meshnode.optimization.tradeoff import TradeOff
from meshnode.programs.prompt_format import COMPACT

log = get_logger("meshnode.dspy")

OMITS_MODEL = "JSON omits the model of a compiled submodule; use program.save(DIR, save_program=True) and dspy.load"


@dataclass(frozen=True, kw_only=True, repr=False)
class Report:
    """How a compiled program did. Print it for a summary. Scores are 100 times the metric's mean.

    Attributes:
        held_out: the search's best program against the base, on examples that the search never saw; None without any.
        kept_base: that program tested worse, so the result is the base.
        is_base: it is, for any reason.
        model: the name of the chosen LM, if there was a choice.
        prompt: the chosen format, "compact" or "default"; None if the program has kept its own.
        target: the option of that name.
        meets_target: whether it is met.
        usd_per_1000: the cost of 1,000 calls of the result.
        spent_usd: that of the search. Both are None if unknown.
        complete: False if the budget ended the search.
        trials: a summary of each candidate.
        kinds: the best candidate with each kind of demos, on the scoring set.
        retrieves: the result has the nearest ones.
        loading: how to save and load the result, if DSPy's defaults would not restore it.
        warnings: those of the search, which were also logged.
    """

    held_out: HeldOut | None
    kept_base: bool = False
    is_base: bool = False
    model: str | None = None
    prompt: str | None = None
    target: float | None = None
    meets_target: bool = False
    usd_per_1000: float | None = None
    spent_usd: float | None = None
    complete: bool = True
    trials: list[dict[str, Any]] = field(default_factory=list)
    kinds: dict[str, TradeOff] = field(default_factory=dict)
    retrieves: bool = False
    loading: str = ""
    warnings: list[str] = field(default_factory=list)

    @property
    def score(self) -> float | None:
        """The held-out score of the program that was returned."""
        if self.held_out is None:
            return None
        return self.held_out.base_score if self.kept_base else self.held_out.score

    def __repr__(self) -> str:
        pairs = self._pairs()
        width = max(map(len, pairs))
        return "\n".join(f"{label:{width}}  {text}" for label, text in pairs.items())

    def __deepcopy__(self, _: Any) -> Report:
        return self

    def __reduce__(self) -> Any:
        """Let a program that was saved whole load without meshnode."""
        return SimpleNamespace, (), msgspec.to_builtins(self) | {"score": self.score}

    def _pairs(self) -> dict[str, str]:
        advice = (
            "give a testset, or at least 40 examples that no other set has"
            if self.complete
            else "the budget ran out; raise budget_usd"
        )
        pairs = {"held-out score": f"none; {advice}"}
        found = self.held_out
        if found is not None and self.kept_base:
            pairs["held-out score"] = f"{found.base_score:.2f} ({found.examples} test examples)"
            pairs["improvement"] = f"none; the best candidate tested worse ({found.score:.2f}), so this is the base"
        elif found is not None:
            pairs = held_out_pairs(msgspec.structs.asdict(found), best=1)
        if self.is_base and not self.kept_base:
            pairs["result"] = "the base; no candidate beat it"
        if self.target is not None:
            met = "met" if found is not None else "met on the scoring set, but not tested"
            pairs["target"] = f"{self.target:g}: {met if self.meets_target else 'not met'}"
        if self.model is not None:
            pairs["model"] = self.model
        if self.prompt is not None:
            pairs["prompt"] = self.prompt
        if self.usd_per_1000 is not None:
            pairs["cost"] = f"{dollars(self.usd_per_1000)} per 1,000 calls"
        if self.spent_usd is not None:
            pairs["spent"] = dollars(self.spent_usd) + ("" if self.complete else "; the budget ended the search")
        for kind, one in self.kinds.items():
            cost = "cost unknown" if one.usd_per_1000 is None else f"{dollars(one.usd_per_1000)} per 1,000 calls"
            pairs[kind] = f"{one.score:.2f} on {one.examples} scoring examples; {cost}"
        if self.retrieves:
            pairs["note"] = RETRIEVAL_NOTICE
        if self.loading:
            pairs["loading"] = self.loading
        return pairs


def loading_advice(program: Any, chosen_lm: Any) -> str:
    """Return `Report.loading` for a result. chosen_lm: None if there was no choice."""
    is_compact = COMPACT in map(format_of, program.predictors())
    is_unsafe = False
    if chosen_lm is not None:
        if len(named_predictors(program)) > len(program.predictors()):
            return OMITS_MODEL
        has_address = chosen_lm.kwargs.get("api_base") or chosen_lm.kwargs.get("base_url")
        is_unsafe = bool(has_address) or type(chosen_lm) is not dspy.LM
    arguments = "FILE, allow_unsafe_lm_state=True" if is_unsafe else "FILE"
    if is_compact or isinstance(program, WithNearestDemos):
        return f"plain DSPy cannot load its file; use program = meshnode.dspy.load(program, {arguments})"
    return f"DSPy loads the model's address or class only with program.load({arguments})" if is_unsafe else ""


def attach(program: Any, report: Report, student: Any) -> Any:
    """Set a program's report, and pass it to the job that this process belongs to, if any. Returns the program.

    The attribute is `report`, or `mesh_report` if the student uses that name itself.
    """
    name = "report"
    while hasattr(student, name) and not _is_report(getattr(student, name)):
        name = f"mesh_{name}"
    if name != "report":
        log.warning(f"the program has its own attribute 'report', so the optimizer's report is in {name!r}")
    setattr(program, name, report)
    report_result(report._pairs(), report.score)
    return program


def _is_report(value: Any) -> bool:
    """Return whether an earlier optimization has left this value, perhaps in a program that was saved whole."""
    return isinstance(value, Report | SimpleNamespace) and hasattr(value, "held_out")
