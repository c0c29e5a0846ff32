"""The DSPy evaluations that a job or a named DSPy session has made, and the prompts that they tried. No I/O.

They are stored as one JSON document in the run's checkpoint, which every store and copy has.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from hashlib import blake2b
from itertools import takewhile
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.storage.runs import Checkpoint

MAX_EVALUATIONS = 2000
MAX_PROMPT_CHARACTERS = 64 << 10  # for all predictors of one program
MAX_TOTAL_CHARACTERS = 2 << 20
MAX_PREDICTORS = 100
MAX_NAME_CHARACTERS = 200


class _Report(msgspec.Struct, frozen=True):
    score: float
    examples: int
    at: float
    demos: int = 0
    instructions: dict[str, str] = {}
    is_candidate: bool | None = None
    is_baseline: bool = False
    is_result: bool = False


class OptimizerReport(msgspec.Struct, frozen=True):
    """The `report` of a program that `meshnode.dspy` compiled: its lines by label, and its score if it was tested."""

    report: dict[str, str]
    held_out_score: float | None = None


class ObservedEvaluation(msgspec.Struct, frozen=True):
    """One evaluation. score: as DSPy reports it, in percent. at: its end, in Unix time. prompt: a key of `prompts`.

    is_candidate: an optimizer made it, or ran after it. None if an earlier release stored it.
    is_baseline: it is of another program than the one that the script's last optimizer returned.
    is_result: it is of that very program.
    """

    score: float
    examples: int
    at: float
    demos: int
    prompt: str
    is_candidate: bool | None = None
    is_baseline: bool = False
    is_result: bool = False

    @property
    def identity(self) -> tuple[object, ...]:
        """The fields that a replay repeats."""
        return self.prompt, self.demos, self.examples, self.score


class ScoreHistory(msgspec.Struct):
    """evaluations: oldest first. prompts: instructions by predictor name. is_trimmed: a limit has dropped some.

    result: the latest optimizer's report. score_from: a job's `--score`. score: its value, once that is known.
    """

    evaluations: list[ObservedEvaluation] = []
    prompts: dict[str, dict[str, str]] = {}
    is_trimmed: bool = False
    result: OptimizerReport | None = None
    score_from: str = ""
    score: float | None = None

    @classmethod
    def load(cls, checkpoint: Checkpoint | None) -> ScoreHistory:
        """Decode a run's checkpoint. A run without one has an empty history."""
        with suppress(*UNDECODABLE):
            return msgspec.json.decode(checkpoint.state if checkpoint else b"{}", type=cls)
        return cls()

    @property
    def best(self) -> ObservedEvaluation | None:
        """The best of the largest evaluations. A minibatch often scores 100 by chance."""
        return max(self.evaluations, key=lambda one: (one.examples, one.score), default=None)

    def final_score(self) -> tuple[float | None, str]:
        """Return the script's own score, or None, and its source: `--score`, a held-out test or its last evaluation.

        The last evaluation may be that of a discarded candidate if an optimizer made it, or if the script has seen
        a better one since its optimizer ended or from an earlier optimizer. Baselines do not count.
        """
        if self.score_from:
            return self.score, "" if self.score is None else self.score_from
        if self.result is not None and self.result.held_out_score is not None:
            return self.result.held_out_score, "held-out"
        since_optimizer = takewhile(lambda one: not one.is_candidate, reversed(self.evaluations))
        if not (own := [one for one in since_optimizer if not one.is_baseline]):
            return None, ""
        last, rivals = own[0], [*own, *(one for one in self.evaluations if one.is_result)]
        is_beaten = any(one.examples == last.examples and one.score > last.score for one in rivals)
        if is_beaten or (last.is_candidate is None and any(one.examples > last.examples for one in own)):
            return None, ""
        source = "last evaluation" if last is self.evaluations[-1] else "optimized program"
        return last.score, f"{source} (n={last.examples})"

    def job_summary(self) -> dict[str, Any]:
        """Return the fields for a job's summary."""
        report, (score, source) = {} if self.result is None else {"report": self.result.report}, self.final_score()
        return report if score is None else {**report, "score": score, "score_from": source}

    def checkpoint(self) -> Checkpoint:
        """Encode the history. It replaces the stored one."""
        return Checkpoint(0, msgspec.json.encode(self))

    def summary(self) -> dict[str, Any]:
        """Return the fields for a DSPy session's summary."""
        report = {} if self.result is None else {"report": self.result.report}
        if self.result is not None and self.result.held_out_score is not None:
            return {**report, "score": self.result.held_out_score}
        return (
            report if (best := self.best) is None else {**report, "score": best.score, "score_examples": best.examples}
        )


class ScoreRecorder:
    """Extends a stored history during one execution of a script, which first repeats its earlier evaluations."""

    def __init__(self, stored: Checkpoint | None) -> None:
        self.history = ScoreHistory.load(stored)
        self._to_repeat = Counter(one.identity for one in self.history.evaluations)

    def add(self, lines: Iterable[bytes], redact: Callable[[str], str]) -> bool:
        """Add the reports of an `EvaluationObserver`, and return whether any was new. Invalid lines are skipped."""
        history, count, result = self.history, len(self.history.evaluations), self.history.result
        for line in lines:
            try:
                report = msgspec.json.decode(line, type=_Report)
            except UNDECODABLE:
                with suppress(*UNDECODABLE):
                    found = msgspec.json.decode(line, type=OptimizerReport)
                    history.result = OptimizerReport(_storable(found.report, redact), found.held_out_score)
                continue
            if not (0 < report.examples < 2**31 and 0 <= report.demos < 2**31):
                continue
            prompt = _storable(report.instructions, redact)
            key = blake2b(msgspec.json.encode(prompt), digest_size=8).hexdigest()
            evaluation = ObservedEvaluation(
                report.score,
                report.examples,
                report.at,
                report.demos,
                key,
                report.is_candidate,
                report.is_baseline,
                report.is_result,
            )
            if self._to_repeat[evaluation.identity]:
                self._to_repeat[evaluation.identity] -= 1
            else:
                history.prompts[key] = prompt
                history.evaluations.append(evaluation)
        if len(history.evaluations) == count:
            return history.result != result
        self._trim()
        return True

    def note_optimizer(self) -> bool:
        """Note that an optimizer is running, so that no earlier evaluation is final. Return whether that is new."""
        evaluations = self.history.evaluations
        if not evaluations or evaluations[-1].is_candidate or self._to_repeat[evaluations[-1].identity]:
            return False
        evaluations[-1] = msgspec.structs.replace(evaluations[-1], is_candidate=True)
        return True

    def _trim(self) -> None:
        """Enforce the limits by dropping the smallest evaluations, and among those the worst. The last one stays."""
        history = self.history
        kept: list[ObservedEvaluation] = []
        prompts: dict[str, dict[str, str]] = {}
        room = MAX_TOTAL_CHARACTERS
        *earlier, last = history.evaluations
        for one in [last, *sorted(earlier, key=lambda one: (-one.examples, -one.score))][:MAX_EVALUATIONS]:
            if one.prompt not in prompts:
                prompt = history.prompts[one.prompt]
                if (room := room - sum(len(name) + len(text) for name, text in prompt.items())) < 0:
                    break
                prompts[one.prompt] = prompt
            kept.append(one)
        history.is_trimmed |= len(kept) < len(history.evaluations)
        history.evaluations, history.prompts = sorted([*kept[1:], *kept[:1]], key=lambda one: one.at), prompts


def _storable(instructions: dict[str, str], redact: Callable[[str], str]) -> dict[str, str]:
    predictors = list(instructions.items())[:MAX_PREDICTORS]
    most = MAX_PROMPT_CHARACTERS // max(1, len(predictors))
    return {_cut(redact(name), MAX_NAME_CHARACTERS): _cut(redact(text), most) for name, text in predictors}


def _cut(text: str, most: int) -> str:
    return text if len(text) <= most else f"{text[: most - 1]}…"
