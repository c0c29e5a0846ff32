"""Describes why a built-in metric does not suit a dataset's first examples, or a program's outputs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from statistics import median
from typing import Any

from meshnode.core.text.suggestions import spelling_in
from meshnode.evaluation.datasets.column_mapping import matching_conversion
from meshnode.evaluation.metrics.answer_extraction import choice_of, number_of
from meshnode.evaluation.metrics.answer_normalization import text_of
from meshnode.evaluation.metrics.label_cells import as_list, options_of

SAMPLE_SIZE = 100
#: Other common names for the answer column.
_ANSWERS = ("gold", "label", "target", "output", "expected", "expected_output", "reference", "completion", "response")
_TRANSLATED_ANSWERS = ("antwort", "réponse", "reponse", "respuesta", "risposta", "答え", "回答", "正解", "答案")
#: The fields that DSPy may add to those of a module's signature.
_ADDED_OUTPUTS = ("history", "trajectory", "termination_reason", "final_reasoning", "logprobs")
_MANY_WORDS = 15


def metric_mismatch(metric: str, examples: Iterable[Mapping[str, Any]]) -> str | None:
    """Return a warning with advice if the metric does not suit these examples, otherwise None.

    Only meaningful for built-in metrics.
    """
    seen = list(islice(examples, SAMPLE_SIZE))
    answers = [one[name] for one in seen if (name := spelling_in("answer", one))]
    if not answers:
        return None  # see `missing_label`
    if isinstance(answers[0], Mapping):
        inner = next((str(name) for name in answers[0] if name in ("text", "value", "answer")), "text")
        return f"an 'answer' is an object, which never equals a string; select a field: --map answer=answer.{inner}"
    references: list[Any] = []
    for answer in answers:
        listed = as_list(answer)
        references += [answer] if listed is None else listed
    if not any(text_of(right).strip() for right in references):
        return "all answers are empty, so only empty predictions will score"
    if metric == "choice" and options_of(seen[0]).letters:
        return None  # answers may be option strings or indices
    if problem := _suggest_metric(metric, [right for right in references if text_of(right).strip()]):
        return problem
    if empty := sum(not text_of(right).strip() for right in references):
        return f"{empty} of the first {len(references)} answers are empty; only an empty prediction matches those"
    return None


def type_mismatch(example: Mapping[str, Any], prediction: Mapping[str, Any]) -> str | None:
    """Return advice if a predicted value is correct but the data holds it as a string, otherwise None.

    Such values look the same in a table but do not compare equal.
    """
    for name, predicted in prediction.items():
        column = spelling_in(name, example)
        wanted = None if column is None else example[column]
        if isinstance(wanted, str) and (kind := matching_conversion(wanted, predicted)) is not None:
            return (
                f"{name!r} is text in the data, {_cut(wanted)}, and of type {type(predicted).__name__} in "
                "the prediction; if the metric compares them directly, convert the column: --map "
                f"{name}:{kind}={column}, with the file's own name for it on the right"
            )
    return None


def missing_output(metric: str, field: str, outputs: Sequence[str] | None) -> str:
    """Return an error with advice if a program's outputs are known and lack a metric's field, otherwise ""."""
    if not outputs or spelling_in(field, [*outputs, *_ADDED_OUTPUTS]):
        return ""
    last = outputs[-1]
    return (
        f"the program has no output {field!r}, which {metric} compares; it has {', '.join(outputs)}; name one, as in "
        f"--metric {_with_field(metric, last)}, and if its labels are in another column, add --map {last}=COLUMN"
    )


def missing_label(metric: str, field: str, example: Mapping[str, Any]) -> str:
    """Return the error, with advice, for examples like this one, none of which has a metric's field."""
    problem = f"the examples have no {field!r}, which {metric} compares"
    there = {str(name).strip().casefold(): str(name) for name in example}
    column = next(
        (there[name] for name in ("answer", "answers", *_ANSWERS, *_TRANSLATED_ANSWERS) if name in there), None
    )
    if column is None:
        return (
            f"{problem}; the columns are {', '.join(map(str, example)) or 'nothing'}; choose one: --map {field}=COLUMN "
            f"if the program's output is {field!r}, or --metric {_with_field(metric, 'COLUMN')} if it has the column's "
            "name"
        )
    advice = f"{problem}; is it {column!r}? --map {field}={column}"
    if isinstance(example[column], Mapping) and "text" in example[column]:
        return f"{advice}.text"
    return f"{advice}, or --metric {_with_field(metric, column)} if the program's output has that name"


def _with_field(metric: str, field: str) -> str:
    kind, colon, model = metric.partition(":")
    return f"{kind.partition('@')[0]}@{field}{colon}{model}"


def _suggest_metric(metric: str, references: Sequence[Any]) -> str | None:
    texts = [text_of(right) for right in references]
    if metric == "number" and (other := next((text for text in texts if number_of(text) is None), None)) is not None:
        return f"number compares numbers, but the answer {_cut(other)} contains none; use exact or f1"
    if metric == "choice" and (other := next((text for text in texts if choice_of(text) is None), None)) is not None:
        return f"choice compares letters, but the answer {_cut(other)} is not one; use exact or f1"
    if metric in ("exact", "contains"):
        if all("####" in text for text in texts):
            return "the answers end with `#### NUMBER`, which predictions will not match; use number"
        words = median(len(text.split()) for text in texts)
        if words > _MANY_WORDS:
            return f"answers of {words:g} words rarely match with {metric}; use f1 or semantic"
    return None


def _cut(text: str) -> str:
    return repr(text if len(text) <= 40 else f"{text[:39]}…")
