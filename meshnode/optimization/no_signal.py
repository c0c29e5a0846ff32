"""The rule by which both searches stop if nothing scores other than 0. No I/O.

A race scores all candidates on the same first examples, which may all be hard. So until a run has succeeded, a search
first scores a sample in which each candidate gets other examples. The first success ends the sample.

If runs succeed with probability p, the sample misses that with probability (1 - p)^200: 1.8 % for p = 2 %. If only one
candidate succeeds, on half of the examples, it does with at most 0.4 %.

A smaller search stops only with 32 scores of 0 from at least three candidates.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

from meshnode.core.text.json_text import to_common_json
from meshnode.core.text.media import with_media_named
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import MeshError
from meshnode.evaluation.racing import MIN_BATCH
from meshnode.programs.nearest_demos import fields_or_text
from meshnode.recovery import Reason

SAMPLE_RUNS = 200  # at least, if the candidates and examples allow so many
RUNS_PER_CANDIDATE = 8
MIN_ZEROS, MIN_CANDIDATES = 32, 3  # a smaller search proves little, and costs little
MAX_CHARACTERS = 400  # of the example and of the prediction in the message


def sample_steps(candidates: int, examples: int) -> Iterator[list[tuple[int, int]]]:
    """Yield the sample in growing steps, as positions of a candidate and an example.

    Every race makes the runs of the first step, so the sample is free if the first candidate works.
    """
    first = [(0, at) for at in range(min(MIN_BATCH, examples))]
    each = min(examples, max(RUNS_PER_CANDIDATE, math.ceil(SAMPLE_RUNS / candidates)))
    stride = min(each, math.ceil(examples / candidates))
    spread = ((one, (one * stride + turn) % examples) for turn in range(each) for one in range(candidates))
    runs, size = [run for run in spread if run not in first], max(candidates, MIN_BATCH)
    yield first
    while runs:
        yield runs[:size]
        runs, size = runs[size:], 2 * size


def is_fair(zeros: int, candidates: int) -> bool:
    """Return whether so many scores of 0, by so many candidates besides the base, justify the error."""
    return zeros >= (MIN_ZEROS if candidates >= MIN_CANDIDATES else SAMPLE_RUNS)


def no_signal_error(zeros: int, example: Mapping[str, Any], prediction: Any) -> MeshError:
    """Build the error of a search in which so many runs have scored 0, and none anything else."""
    return MeshError(
        f"the search stopped because all {zeros} scores were 0: for example, {_excerpt(example)} got the prediction "
        f"{_excerpt(prediction)}; check that the metric compares the right fields and that the program uses its state, "
        "or let the metric give partial credit",
        reason=Reason.NO_SIGNAL,
    )


def _excerpt(value: Any) -> str:
    """Return a value as JSON on one line. Long fields are shortened, so that a label still shows."""

    def shortened(part: Any, limit: int) -> str:
        text = hide_in_text(to_common_json(with_media_named(part), fields_or_text).decode())
        return text if len(text) <= limit else f"{text[: limit // 2]} … {text[-limit // 2 :]}"

    if not isinstance(value, Mapping):
        return shortened(value, MAX_CHARACTERS)
    limit = max(MAX_CHARACTERS // 10, MAX_CHARACTERS // max(1, len(value)))
    return "{" + ", ".join(f"{shortened(name, limit)}: {shortened(one, limit)}" for name, one in value.items()) + "}"
