"""Prints run rows and run comparisons."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from meshnode.cli.common.output import CELL, brief, print_json_list, print_line, print_pairs, print_status, print_table
from meshnode.core.text.counts import counted
from meshnode.core.text.interval_text import describe_difference_interval, format_bounds
from meshnode.core.text.json_text import to_json
from meshnode.core.text.money import dollars_spent, plus_unconfirmed
from meshnode.evaluation.conditions import RETRY_HINT
from meshnode.evaluation.table_export import error_line, line_of, plain

if TYPE_CHECKING:
    from meshnode.evaluation.comparison import Comparison, Pair
    from meshnode.evaluation.results import Row
    from meshnode.runs import StoredRun

ERROR_CELL = 2 * CELL  # an error begins with its type and its source
_OPTIONAL_COLUMNS = ("expected", "feedback", "node")  # streamed rows do not name their node


def print_rows(
    rows: Iterable[Row],
    *,
    as_json: bool,
    predicted: Collection[str] = (),
    none: str = "there are no rows",
    scored: bool = True,
    whole_errors: bool = False,
) -> None:
    """Print rows as a table, or stream them as one JSON array.

    predicted: see `label_fields`. none: the message for an empty result. scored: whether the rows have scores.
    whole_errors: do not shorten errors.
    """
    from meshnode.evaluation.labels import SAMPLE_ROWS, label_fields, split

    if as_json:
        print_json_list(to_json(_row_json(row)).decode() for row in rows)
        return
    table: list[tuple[object, ...]] = []
    rows = iter(rows)
    sample = list(islice(rows, SAMPLE_ROWS))
    labels = label_fields(sample, predicted)
    for row in chain(sample, rows):
        inputs, wanted, came = split(row.example, row.prediction, labels)
        error = error_line(row) if whole_errors else line_of(error_line(row), ERROR_CELL)
        output = error or line_of(came, CELL)
        score = f"{row.score:g}" if scored else None
        marker = "[truncated]" if row.truncated else ""
        notes = line_of(" ".join(filter(None, (marker, row.feedback))), CELL)
        table.append((row.index, score, _input_cell(row, inputs), line_of(wanted, CELL), output, notes, row.node))
    if not table:
        print_status(none)
        return
    _print_filled_columns(("#row", "#score", "input", "expected", "output", "feedback", "node"), table)


def _print_filled_columns(columns: Sequence[str], table: Sequence[Sequence[object]]) -> None:
    """Print a table without its optional columns that are empty."""
    shown = [at for at, name in enumerate(columns) if name not in _OPTIONAL_COLUMNS or any(row[at] for row in table)]
    print_table([columns[at] for at in shown], ([row[at] for at in shown] for row in table))


def _input_cell(row: Row, inputs: Any) -> str:
    """Return a row's inputs as a table cell, starting with the fields that its recorded steps have read."""
    from meshnode.evaluation.metrics.step_feedback import values_of

    if row.account is not None and isinstance(inputs, Mapping):
        given = [values_of(step.inputs) for step in row.account.steps]
        read = {name.casefold() for one in given if isinstance(one, Mapping) for name in one}
        inputs = dict(sorted(inputs.items(), key=lambda field: str(field[0]).casefold() not in read))
    return line_of(inputs, CELL)


def print_requests(rows: Iterable[Row], none: str) -> None:
    """Print a job's rows as a table. none: the message for an empty result."""
    from meshnode.evaluation.request_rows import split_request

    table = []
    for row in rows:
        request, model, response = (line_of(part, CELL) for part in split_request(row))
        table.append((row.index, model, request, error_line(row) or response))
    if table:
        print_table(("#row", "model", "last message", "response"), table)
    else:
        print_status(none)


def _row_json(row: Row) -> dict[str, Any]:
    optional = ("scores", "feedback", "failed_metrics", "truncated")
    fields = {name: value for name, value in plain(row).items() if value or name not in optional}
    del fields["uses"], fields["facts"]  # "account" has the usage, and the run has the conditions
    return {**fields, "error": fields["error"] and fields["error"][:3]}  # released as [type, message, traceback]


def print_comparison(before: StoredRun, after: StoredRun, most: int) -> None:
    """Print the score difference, its significance, the most changed rows and the program diff."""
    unscored = next((run for run in (before, after) if not run.is_scored), None)
    if unscored and not (before.is_job or after.is_job):  # `compare` rejects a job
        is_dspy = unscored.run.kind == "dspy"
        why = "is a named DSPy run, whose calls have no scores" if is_dspy else "ran without a metric"
        difference = f"unknown: {unscored.run_id} {why}"
        print_pairs({"before": before.run_id, "after": after.run_id, "difference": difference})
        return
    found = before.compare(after)
    apart = {f"{what}s": f"{first}, then {second}" for what, (first, second) in found.apart.items()}
    apart |= {what: f"{brief(first)}, then {brief(second)}" for what, (first, second) in found.conditions.items()}
    for which, changes in zip(("before", "after"), found.mixed, strict=True):
        if changes:
            apart[f"{which} is mixed"] = "; ".join(changes)
    first_score, second_score = (found.before, found.after) if found.pairs else (before.score, after.score)
    scores = {"before": f"{first_score:.2f}  {before.run_id}", "after": f"{second_score:.2f}  {after.run_id}"}
    if "metric" in found.apart or not found.pairs:
        print_pairs({**scores, **apart, "difference": verdict(found)})
        return
    print_pairs(
        {
            **scores,
            **apart,
            "difference": f"{found.difference:+.2f}  ({describe_difference_interval(found.low, found.high)})",
            "which is": verdict(found),
            **({} if found.p_value is None else {"exact test": f"p = {found.p_value:.2g}"}),
            "examples": f"{found.pairs}, {found.better} better, {found.worse} worse",
        }
    )
    if unpaired := found.only_first + found.only_second:
        print_line(f"left out {counted(unpaired, 'example')} that only one of the runs has")
    if found.duplicates:
        print_line(f"no evidence comes from {counted(found.duplicates, 'row')} with a repeated example")
    if found.infrastructure_failed:
        print_line(
            f"left out {counted(found.infrastructure_failed, 'example')} with infrastructure failures; {RETRY_HINT}"
        )
    if shown := found.changed[:most]:
        _print_changed_rows(before, after, shown)
    _print_program_differences(before, after)


def _print_changed_rows(before: StoredRun, after: StoredRun, pairs: Sequence[Pair]) -> None:
    from meshnode.evaluation.labels import label_fields, split

    old = {row.index: row for row in before.rows(indexes=[pair.first for pair in pairs])}
    new = {row.index: row for row in after.rows(indexes=[pair.second for pair in pairs])}
    labels = label_fields([*old.values(), *new.values()])

    def output_cell(row: Row) -> str:
        _, _, outputs = split(row.example, row.prediction, labels)
        return line_of(error_line(row) or outputs, CELL)

    table = []
    for pair in pairs:
        first = old[pair.first]
        inputs, expected, _ = split(first.example, first.prediction, labels)
        cells = _input_cell(first, inputs), line_of(expected, CELL), output_cell(first), output_cell(new[pair.second])
        table.append((pair.first, f"{pair.before:g}", f"{pair.after:g}", *cells))
    _print_filled_columns(("#row", "#before", "#after", "input", "expected", "old output", "new output"), table)


def _print_program_differences(before: StoredRun, after: StoredRun) -> None:
    from meshnode.evaluation.comparison import diff_of

    if lines := diff_of(_with_demos_counted(before.state), _with_demos_counted(after.state)):
        hint = "" if lines == before.diff(after) else " (--json lists the demos)"
        for line in (f"program differences{hint}:", *lines[2:]):
            print_line(line)


def _with_demos_counted(state: Any, *, holds_demos: bool = False) -> Any:
    """Replace each list of demos in a state by its length and a digest. It can take hundreds of lines."""
    if isinstance(state, Mapping):
        return {
            name: _with_demos_counted(value, holds_demos=holds_demos or name == "demos")
            for name, value in state.items()
        }
    if holds_demos and isinstance(state, list) and any(isinstance(one, Mapping) for one in state):
        return f"{counted(len(state), 'demo')} (digest {hashlib.sha256(to_json(state)).hexdigest()[:8]})"
    return state


def verdict(found: Comparison) -> str:
    """Summarize a comparison in words."""
    if found.apart.get("metric"):
        what = "program and metric differ" if "program" in found.apart else "the metric differs"
        return f"unknown: {what}, so the scores can't be compared"
    if not found.pairs and found.infrastructure_failed:
        return f"unknown: all common examples had infrastructure failures; {RETRY_HINT}"
    if not found.pairs:
        return (
            "unknown: the two have no example in common; pairs need the same columns after --map, and an "
            "optimization's rows are those of its scoring set"
        )
    if not found.beyond_chance:
        return "no more than chance on these examples"
    return "better" if found.difference > 0 else "worse"


def format_failed(result: Mapping[str, Any]) -> str:
    """Format a result's number of failed rows, listing infrastructure failures separately."""
    count = result.get("infrastructure_failed")
    return str(result["failed"]) + (f" ({count} infrastructure, {result['failed'] - count} program)" if count else "")


def format_interval(result: Mapping[str, Any]) -> str | None:
    """Format a result's confidence interval, if it has one."""
    return format_bounds(result.get("interval"))


def score_pairs(result: Mapping[str, Any]) -> dict[str, object]:
    """Return a result's scores, interval and numbers of truncated and cached rows for `print_pairs`."""
    pairs: dict[str, object] = {
        "score": f"{result['score']:.2f}",
        "interval": (interval := format_interval(result)) and f"{interval} (95 %)",
        **{f"score {name}": f"{score:.2f}" for name, score in result.get("scores", {}).items()},
        "truncated": result.get("truncated"),
        "cached": (count := result.get("cached")) and f"{count:,} of {counted(result['examples'], 'row')}",
    }
    return {name: value for name, value in pairs.items() if value}


def format_spend(spent: Mapping[str, Any]) -> str:
    """Format `EvaluationResult.spent`."""
    calls, tokens = spent["calls"], spent["prompt_tokens"] + spent["completion_tokens"]
    unpriced = spent.get("unpriced_calls", 0)  # missing in older runs
    cost = dollars_spent(spent["usd"], spent.get("lacks"))
    if unpriced:
        cost = (
            "the price is not known"
            if unpriced == calls
            else f"{cost} and {counted(unpriced, 'call')} without a known price"
        )
    cost += plus_unconfirmed(spent.get("unconfirmed_usd"))
    return f"{cost}, {counted(calls, 'call')}, {counted(tokens, 'token')}"
