"""Refuses labels that a built-in metric could misread, before a run pays for anything.

A metric sees one row. It reads "1.500" as 1.5, and the choice "1" as an option's text before an index. Only the other
labels can show whether that is right.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Any

from meshnode.core.text.suggestions import spelling_in
from meshnode.core.text.words import plain_form, split_words
from meshnode.errors import InvalidInput
from meshnode.evaluation import metrics
from meshnode.evaluation.dataset import Examples, batches, can_be_read_again, fields_of
from meshnode.evaluation.metrics import results
from meshnode.evaluation.metrics.answer_extraction import conclusion, number_of
from meshnode.evaluation.metrics.answer_normalization import CURRENCY
from meshnode.evaluation.metrics.label_cells import as_list, index_in, options_cell, options_of
from meshnode.evaluation.metrics.numerals import AMBIGUOUS, decimal_marks
from meshnode.evaluation.scheduler.eligible_nodes import still_offers
from meshnode.mesh import Mesh
from meshnode.programs.tasks.run_context import current_run

METRICS_LEVEL = 5  # the protocol level from which a node's metrics read lists in cells, and scripts without spaces
_ACCOUNTANTS_NEGATIVE = re.compile(rf"\s*(?:\({CURRENCY}?\d[\d.,]*\)|\d(?:[\d.,]*\d)?-)\s*")


class LabelCheck:
    """Checks the labels of one built-in metric. old_node: one that runs 0.9.0 and may score the examples."""

    def __init__(self, name: str, old_node: str) -> None:
        self._kind = name.partition("@")[0]
        self._field = metrics.compared_field(name) or "answer"
        self._old_node = old_node
        self._doubt = ""  # about the first ambiguous label
        self._is_confirmed = False  # another label has the form that the metric assumes
        self._is_contradicted = False

    @property
    def is_needed(self) -> bool:
        """Whether it can refuse anything."""
        return self._kind in ("number", "choice") or bool(self._old_node)

    @property
    def doubt(self) -> str:
        """The problem of the labels so far, which a later one may resolve; empty if they have none."""
        return "" if self._is_confirmed and not self._is_contradicted else self._doubt

    def add(self, example: Mapping[str, Any]) -> None:
        """Check an example. Raises InvalidInput."""
        column = spelling_in(self._field, example)
        if column is None:
            return
        listed = as_list(example[column])
        if self._old_node and self._has_changed(example, example[column]):
            raise InvalidInput(
                f"{self._old_node} runs 0.9.0, whose {self._kind} misreads such labels; upgrade that node"
            )
        for label in [example[column]] if listed is None else listed:
            if self._kind == "number" and isinstance(label, str):
                self._add_number(label, column)
            elif self._kind == "choice" and options_cell(example):
                self._add_choice(example, label, column)
        if self._is_contradicted and self._doubt:
            raise InvalidInput(self._doubt)

    def _add_number(self, label: str, column: str) -> None:
        if _ACCOUNTANTS_NEGATIVE.fullmatch(label):
            raise InvalidInput(f"the label {label!r} may be negative or not; write it with a leading minus, or bare")
        text = conclusion(label)
        marks = decimal_marks(text)
        self._is_confirmed |= "." in marks
        self._is_contradicted |= "," in marks and "." not in marks
        if not self._doubt and AMBIGUOUS.search(text) and number_of(label) != number_of(label, ","):
            self._doubt = (
                f"the label {AMBIGUOUS.findall(text)[-1]!r} may mean {number_of(label):.15g} or "
                f"{number_of(label, ','):.15g}; write the labels without grouping, and if they have a decimal point, "
                f"convert them: --map {self._field}:number={column}"
            )

    def _add_choice(self, example: Mapping[str, Any], label: Any, column: str) -> None:
        options = options_of(example)
        by_text = options.by_text(label) if isinstance(label, str) else None
        by_index = options.by_index(label)
        if by_text is None and by_index is None and index_in(label) is not None:
            raise InvalidInput(
                f"the label {label!r} is not one of {len(options.letters)} options; give a letter or an index from 0, "
                "and the options as a JSON list"
            )
        self._is_confirmed |= by_text is not None and by_index is None
        self._is_contradicted |= by_text is None and by_index is not None and isinstance(label, str)
        if not self._doubt and by_text and by_index and by_text != by_index:
            self._doubt = (
                f"the label {label!r} may be the text of option {by_text} or the index of option {by_index}; give "
                f"letters, or for indices: --map {self._field}:number={column}"
            )

    def _has_changed(self, example: Mapping[str, Any], label: Any) -> bool:
        """Return whether 0.9.0 gets such an example wrong, whatever the response."""
        if isinstance(label, str) and as_list(label) is not None:
            return True
        if self._kind == "choice":
            return isinstance(options_cell(example), str)
        text = plain_form(str(label))
        is_unspaced = split_words(f"a{text}", with_symbols=True) != f"a{text}".split()
        return is_unspaced and self._kind in ("contains", "f1", "semantic")


def label_checks(metric: results.Metrics, old_node: str = "") -> list[LabelCheck]:
    """Return the checks that a run's metrics need."""
    checks = []
    for one in results.as_list(metric):
        if isinstance(one, str) and metrics.is_built_in(one) and one not in current_run().app_metrics:
            checks.append(LabelCheck(one, old_node))
        elif one is metrics.number or one is metrics.choice:  # they run in this process
            checks.append(LabelCheck(one.__name__, ""))
    return [one for one in checks if one.is_needed]


def check_labels(checks: Sequence[LabelCheck], examples: Iterable[Any], *, is_last: bool = True) -> None:
    """Check examples. Raises InvalidInput. is_last: no others follow that could resolve a doubt."""
    for example in examples if checks else ():
        for check in checks:
            check.add(fields_of(example) or {})
    for check in checks:
        if is_last and check.doubt:
            raise InvalidInput(check.doubt)


async def with_checked_labels(
    mesh: Mesh, program: str, metric: results.Metrics, examples: Examples, limit: int | None = None
) -> Examples:
    """Check a new run's examples now if they can be read twice, or else as they are read. Raises InvalidInput."""
    older = (one for one in mesh.members() if one.protocol_level < METRICS_LEVEL and still_offers(one, program, {}))
    checks = label_checks(metric, next((one.name for one in older), ""))
    if not checks:
        return examples
    checked = _checked(checks, examples, limit)
    if not can_be_read_again(examples):
        return checked
    async for _ in checked:
        pass
    return examples


async def _checked(checks: Sequence[LabelCheck], examples: Examples, limit: int | None) -> AsyncIterator[Any]:
    held: list[Any] = []
    async for batch in batches(examples, limit):
        check_labels(checks, batch, is_last=False)
        await asyncio.sleep(0)  # a long list must not hold up the event loop
        held += batch
        if not any(one.doubt for one in checks):
            for example in held:
                yield example
            held = []
    check_labels(checks, ())
