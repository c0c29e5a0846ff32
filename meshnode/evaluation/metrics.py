"""How good a prediction is: built-in metrics by name, and what any metric must return.

A metric is DSPy's: `(example, prediction, trace=None) -> float | bool`. The built-ins compare `example["answer"]`, a
text or a list of equally right ones, with `prediction["answer"]`, as `meshnode.evaluation.answer_normalization` brings
both into one form: SQuAD's normalisation, but no sign, decimal point or lone letter is lost.

    exact      1 if equal, else 0 (`dspy.evaluate.answer_exact_match`, but "5" is not "-5", and "A" is not "")
    contains   1 if the prediction contains the answer as whole words
    f1         harmonic mean of precision and recall over tokens
    semantic   cosine of TF-IDF vectors of words and character trigrams; `semantic:MODEL` takes the embeddings of a
               model of the mesh instead, `semantic_by` any
    number     1 if the number that the prediction comes to is the answer's: "So it is 1,250.00 $." and 1250
    choice     1 if the prediction chooses the answer's letter: "(B) Paris", "The answer is B."

A number equals its text: 7 and "7". A prediction without any text is right only where the answer is empty, too. An
app's own metric of the same name wins (`find`).
"""
# ruff: noqa: ARG001 - `trace` is part of DSPy's signature of a metric; ours have no use for it

from __future__ import annotations

import inspect
import math
import string
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, TypeAlias

from meshnode.errors import UnknownMethod
from meshnode.evaluation.answer_normalization import are_equal, choice_of, number_of, same_form, text_of, words_of
from meshnode.evaluation.answer_normalization import normalize as normalize
from meshnode.models.request_types import Origin
from meshnode.programs.adapters import wrap_metric

if TYPE_CHECKING:
    from meshnode.programs.app import App

#: (example, prediction, trace=None) -> float | bool; called with two arguments
Metric: TypeAlias = Callable[..., Any]
#: texts -> one vector each
Embed: TypeAlias = Callable[[Sequence[str]], Sequence[Sequence[float]]]

#: Where multiple choice has its options: texts, or {"text": […], "label": […]}.
_OPTIONS = ("choices", "options")
_BY_MODEL = "semantic:"


def find(name: str, own: Mapping[str, Metric] | None = None) -> Metric:
    """The app's own metric of that name, else the built-in one; raises UnknownMethod listing what there is."""
    metric = (own or {}).get(name) or METRICS.get(name)
    if metric is None and name.startswith(_BY_MODEL) and name != _BY_MODEL:
        metric = semantic_of(name.removeprefix(_BY_MODEL))
    if metric is None:
        known = ", ".join(sorted({*METRICS, *(own or {})} - _OF_ONE_KIND))
        kinds = " and ".join(sorted(_OF_ONE_KIND))
        raise UnknownMethod(
            f"no metric {name!r}; there is: {known}; for answers of one kind {kinds}; declare your own with "
            f"@app.metric({name!r})"
        )
    return metric


def of_app(app: App) -> Mapping[str, Metric]:
    """An app's own metrics, with the app's language model for those that ask one, as its programs have it."""
    if app.lm_builder is None:
        return app.metrics
    return {name: wrap_metric(app, metric) for name, metric in app.metrics.items()}


def score(metric: Metric, example: Any, prediction: Any) -> float:
    """Call a metric and take its value as a finite float; raises what it raises, TypeError or ValueError otherwise."""
    value = metric(example, prediction)
    if inspect.iscoroutine(value):
        value.close()
        raise TypeError("the metric is asynchronous; write a plain function, it runs in a thread")
    if value is None or isinstance(value, str | bytes):
        raise TypeError(f"the metric returned {value!r}; return a number or a bool")
    try:
        number = float(value)
    except (TypeError, ValueError):
        raise TypeError(f"the metric returned a {type(value).__name__}; return a number or a bool") from None
    if not math.isfinite(number):
        raise ValueError(f"the metric returned {number}; return a finite number")
    return number


def exact(example: Any, prediction: Any, trace: object = None) -> bool:
    """1 if the answers say the same; a list is right as a whole, too."""
    given = _answer(prediction, "prediction")
    if isinstance(given, list | tuple):
        return list(given) == list(_right_answers(example))
    return any(are_equal(right, given) for right in _right_answers(example))


def contains(example: Any, prediction: Any, trace: object = None) -> bool:
    """1 if the prediction contains one of the right answers as whole words; an empty answer is in nothing.

    A lone letter is the one that the prediction chooses: "a" is in many a text.
    """
    given = text_of(_answer(prediction, "prediction"))
    return any(_is_in(text_of(right), given) for right in _right_answers(example))


def f1(example: Any, prediction: Any, trace: object = None) -> float:
    """Token F1 of SQuAD against the best of the right answers; two empty texts are equal."""
    given = text_of(_answer(prediction, "prediction"))
    return max(_token_f1(*words_of(given, text_of(right))) for right in _right_answers(example))


def semantic(example: Any, prediction: Any, trace: object = None) -> float:
    """TF-IDF cosine to the nearest of the right answers, 0 to 1."""
    given = text_of(_answer(prediction, "prediction"))
    return max(_tf_idf_cosine(*same_form(given, text_of(right))) for right in _right_answers(example))


def number(example: Any, prediction: Any, trace: object = None) -> bool:
    """1 if the prediction comes to the answer's number: the last, or the one behind "answer is", `####`, `\\boxed{`."""
    given = number_of(_answer(prediction, "prediction"))
    right = [number_of(answer) for answer in _right_answers(example)]
    if None in right:
        raise LookupError("the example's 'answer' holds no number to compare; use exact or f1")
    return given is not None and any(math.isclose(given, one or 0.0, rel_tol=1e-9) for one in right)


def choice(example: Any, prediction: Any, trace: object = None) -> bool:
    """1 if the prediction chooses the answer's letter, or says the text of that option.

    The answer is a letter, or an option's text or place (from 0), if the example has them as "choices" or "options".
    """
    given = _answer(prediction, "prediction")
    labels, texts = _options(example)
    right = [_label(answer, labels, texts) for answer in _right_answers(example)]
    if None in right:
        raise LookupError("the example's 'answer' is no letter of a choice; use exact or f1")
    said = next((label for label, text in zip(labels, texts, strict=False) if are_equal(text, given)), None)
    return (said or choice_of(given)) in right


def semantic_by(embed: Embed) -> Metric:
    """The same with the cosine of embeddings, not below 0; declare it as an app's "semantic" to use it by name."""

    def embedded(example: Any, prediction: Any, trace: object = None) -> float:
        right = [text_of(answer) for answer in _right_answers(example)]
        given, *others = embed([text_of(_answer(prediction, "prediction")), *right])
        return max(0.0, max(_cosine(dict(enumerate(given)), dict(enumerate(other))) for other in others))

    return embedded


@cache
def semantic_of(model: str) -> Metric:
    """The same by a model of the mesh, for a node's workers: they compute the metrics that are told by name."""

    def embed(texts: Sequence[str]) -> Sequence[Sequence[float]]:
        from meshnode.models.worker_client import models_of  # whoever measures otherwise needs none of it

        vectors: Sequence[Sequence[float]] = models_of(Origin()).embed(model, texts)
        return vectors

    return semantic_by(embed)


METRICS: Mapping[str, Metric] = {
    "exact": exact,
    "contains": contains,
    "f1": f1,
    "semantic": semantic,
    "number": number,
    "choice": choice,
}
#: Those that take microseconds: a way through a thread would cost several times as much.
IMMEDIATE: frozenset[Metric] = frozenset({exact, contains, f1, number, choice})
_OF_ONE_KIND = frozenset({"number", "choice"})


def _answer(fields: Any, what: str) -> Any:
    if not isinstance(fields, Mapping):
        found = getattr(fields, "answer", None)
        if found is None:
            raise LookupError(f"the {what} has no 'answer' to compare; use a metric of your own")
        return found
    if "answer" not in fields:
        there = ", ".join(map(str, fields)) or "nothing"
        hint = "say which is it by --map answer=COLUMN, or " if what == "example" else ""
        raise LookupError(f"the {what} has no 'answer' to compare; it has {there}; {hint}use a metric of your own")
    return fields["answer"]


def _right_answers(example: Any) -> Sequence[Any]:
    answer = _answer(example, "example")
    if not isinstance(answer, list | tuple):
        return (answer,)
    if not answer:
        raise LookupError("the example's 'answer' is an empty list; give at least one right answer")
    return answer


def _is_in(right: str, given: str) -> bool:
    if len(right.strip(" ().:")) == 1 and right.strip(" ().:").isalpha():
        return choice_of(given) == choice_of(right)
    words, text = same_form(right, given)
    return bool(words) and f" {words} " in f" {text} "


def _options(example: Any) -> tuple[Sequence[str], Sequence[Any]]:
    """The labels and texts of a multiple choice; both empty if the example has none."""
    options = next((example[name] for name in _OPTIONS if isinstance(example, Mapping) and name in example), ())
    if isinstance(options, Mapping):
        return [str(label) for label in options.get("label", options)], list(options.get("text", options.values()))
    return string.ascii_uppercase[: len(options)], options


def _label(answer: Any, labels: Sequence[str], texts: Sequence[Any]) -> str | None:
    if isinstance(answer, int) and 0 <= answer < len(labels):
        return labels[answer]
    said = next((label for label, text in zip(labels, texts, strict=False) if are_equal(text, answer)), None)
    return said or choice_of(answer)


def _token_f1(given: Sequence[str], right: Sequence[str]) -> float:
    if not given or not right:
        return float(given == right)
    common = (Counter(given) & Counter(right)).total()
    # 2pr / (p + r) with p = common / len(given), r = common / len(right)
    return 2 * common / (len(given) + len(right))


def _terms(text: str) -> Iterator[str]:
    for word in text.split():
        yield word
        padded = f"^{word}$"
        for start in range(len(padded) - 2):
            yield f"#{padded[start : start + 3]}"


def _tf_idf_cosine(one: str, other: str) -> float:
    if one == other:
        return 1.0
    first, second = Counter(_terms(one)), Counter(_terms(other))
    # Smooth idf over the two texts: ln((1 + n) / (1 + df)) + 1 with n = 2; a shared term weighs 1, a lone one 1.41.
    lone = math.log(3 / 2) + 1
    weighted = [
        {term: (1 + math.log(count)) * (1.0 if term in there else lone) for term, count in here.items()}
        for here, there in ((first, second), (second, first))
    ]
    return _cosine(weighted[0], weighted[1])


def _cosine(one: Mapping[Any, float], other: Mapping[Any, float]) -> float:
    dot = math.fsum(weight * other[term] for term, weight in one.items() if term in other)
    norms = math.sqrt(math.fsum(w * w for w in one.values()) * math.fsum(w * w for w in other.values()))
    return min(1.0, dot / norms) if norms else 0.0
