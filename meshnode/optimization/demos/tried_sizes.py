"""Summarizes the score and the cost of each number of demos that a search has tried. No proof covers these figures."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from statistics import fmean, median_low

from meshnode.core.text.redaction import hide_in_text
from meshnode.evaluation.batched import costs_of, judges_of
from meshnode.evaluation.failures import summarize
from meshnode.evaluation.results import Row, percent
from meshnode.optimization.demos.result import TriedSize
from meshnode.usage import Use


def tried_size(demos: int, prompt: str | None, scores: Sequence[float], failed: int, rows: Sequence[Row]) -> TriedSize:
    """Summarize one sequence, from all its scores and this node's rows of it. Blocks, since it may load the prices."""
    paid = dict(enumerate(row.uses for row in rows if row.uses and row.error is None and not row.cached))
    judged = {index: judges_of(uses) for index, uses in paid.items()}
    tokens = [_prompt_tokens(paid[index]) - _prompt_tokens(judged[index]) for index in paid]
    judge_costs = costs_of(judged)
    costs = [usd - judge_costs.get(index, 0.0) for index, usd in costs_of(paid).items()]
    errors = (hide_in_text(summarize(row.error)) for row in rows if row.error is not None)
    return TriedSize(
        demos=demos,
        prompt=prompt,
        score=percent(math.fsum(scores), len(scores)),
        examples=len(scores),
        prompt_tokens=round(fmean(tokens)) if any(tokens) else None,
        usd_per_1000=round(1000 * fmean(costs), 6) if costs else None,
        failed=failed,
        error=next(errors, "") if failed == len(scores) else "",
    )


def _prompt_tokens(uses: Sequence[Use]) -> int:
    return sum(use.prompt_tokens for use in uses)


def median_sizes(reports: Iterable[TriedSize]) -> list[TriedSize]:
    """Combine the validators' summaries, the largest size first."""
    by_size = defaultdict(list)
    for one in reports:
        by_size[one.demos, one.prompt].append(one)
    combined = []
    for (demos, prompt), own in sorted(by_size.items(), key=lambda item: (item[0][0], item[0][1] or ""), reverse=True):
        tokens = [one.prompt_tokens for one in own if one.prompt_tokens is not None]
        costs = [one.usd_per_1000 for one in own if one.usd_per_1000 is not None]
        examples, score, failed = median_low((one.examples, one.score, one.failed) for one in own)
        combined.append(
            TriedSize(
                demos=demos,
                prompt=prompt,
                score=score,
                examples=examples,
                prompt_tokens=median_low(tokens) if tokens else None,
                usd_per_1000=median_low(costs) if costs else None,
                failed=failed,
                error=max(one.error for one in own) if failed == examples else "",
            )
        )
    return combined
