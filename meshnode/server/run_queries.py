"""Blocking queries on this machine's run store, returning JSON-ready values.

Table cells and large values are truncated, so responses stay small whatever programs produced.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any, TypeAlias

from msgspec import to_builtins
from msgspec.structs import asdict

from consensus.machines.ledger import NANO
from meshnode.account import Account
from meshnode.core.text.json_text import to_json
from meshnode.core.text.media import with_media_named
from meshnode.core.text.suggestions import MAX_COMPARED
from meshnode.errors import InvalidInput
from meshnode.evaluation.comparison import Pair
from meshnode.evaluation.conditions import labeled
from meshnode.evaluation.labels import SAMPLE_ROWS, label_fields, split
from meshnode.evaluation.options import NO_METRIC
from meshnode.evaluation.request_rows import split_request
from meshnode.evaluation.stored_row import to_stored_row
from meshnode.evaluation.table_export import error_line, line_of, plain
from meshnode.models.limits.prices import cost_of
from meshnode.optimization.demos.request import KIND as SELECTION
from meshnode.optimization.instruction_diff import diff_instructions
from meshnode.optimization.parameter_importance import importance_of
from meshnode.optimization.pipeline.read import INPUTS
from meshnode.optimization.results import summary
from meshnode.optimization.search_space import Trial
from meshnode.optimization.tradeoff import trade_offs
from meshnode.programs.dspy_state import for_display
from meshnode.programs.nearest_demos import fixed_demos
from meshnode.programs.state_validation import MODEL
from meshnode.runs import StoredRun, title_of
from meshnode.storage import default_url, open_runs
from meshnode.storage.remote import read_records
from meshnode.storage.run_liveness import PROGRESS, resume_hint, run_status
from meshnode.storage.runs import (
    MESH,
    NAME,
    Finished,
    Run,
    RunReader,
    Runs,
    all_runs,
    matching_runs,
    no_such_run,
    user_in,
)
from meshnode.storage.trial_rows import TrialRows
from meshnode.usage import Use

CELL = 240  # maximum characters in a table cell
WHOLE = 256 * 1024  # maximum size of a value in the detail view
HEAVY_BYTES = 1 << 20  # larger rows are not decoded for a table
MAX_ROWS = 200
MAX_PAIRS = 2000

# Bidirectional text characters, matching page.js (Unicode Standard Annex 9).
_BIDI = re.compile("[\u0590-\u08ff\u200f\u202a-\u202e\u2066-\u2069\ufb1d-\ufdff\ufe70-\ufefc]")
_ISOLATES = re.compile("[\u2066-\u2069]")


#: The ids of the meshes whose runs a caller may see, with "" for runs that record none. None allows all runs.
Meshes: TypeAlias = Collection[str] | None


def execute_query(query: str, params: Mapping[str, str], meshes: Meshes) -> Any:
    """Run a query by name. Raises InvalidInput."""
    queries = {
        "list": newest,
        "run": describe,
        "scores": scores,
        "rows": rows,
        "search": search,
        "beside": beside,
        "records": records,
    }
    if query not in queries:
        raise InvalidInput(f"this node's version does not support the run query {query!r}")
    return queries[query](params, meshes)


def records(params: Mapping[str, str], meshes: Meshes = None) -> Any:
    """Return a page of a run in the store's own format; see `meshnode.storage.remote`."""
    with _store() as store:
        return read_records(store, _find(store, params["run"], meshes).run, params)


def limit_of(params: Mapping[str, str]) -> int:
    """Return the number of runs to list."""
    return _number(params, "limit", 100, 1, 1000)


def newest(params: Mapping[str, str], meshes: Meshes = None) -> list[dict[str, Any]]:
    """List the newest runs, with scores where the summary has them. `match` selects an id, a name or "last"."""
    with _store() as store:
        if "match" in params:  # several, since the first may be copies of runs that were just deleted
            user, matches = params.get("user", ""), matching_runs(store, params["match"])
            wanted = (run for run in matches if user in ("", user_in(run.settings.get("by"))))
            found = list(islice((run for run in wanted if _is_visible(run, meshes)), 5))
        else:
            found = _visible_runs(store, meshes, limit_of(params))
    return [(asdict(run) if "whole" in params else {}) | _run_summary(run) for run in found]


def describe(params: Mapping[str, str], meshes: Meshes = None) -> dict[str, Any]:
    """Return a run's details, excluding its rows. `trial` selects the one whose instructions are compared."""
    with _run(params, meshes) as run:
        trials = run.trials()
        data = run.run.summary or {}
        if "examples" in data:
            done, failed = data["examples"], data.get("failed", 0)
        else:
            scores = run.scores() if not trials else []
            done, failed = len(scores), sum(one.failed for one in scores)
        history = run.history()
        demos = fixed_demos(data.get("state", {})) if run.run.kind == SELECTION else ()
        is_running = run_status(run.run) == "running"  # if so, skip what reads every row
        return {
            **_run_summary(run.run),
            "settings": run.settings,
            "warnings": run.warnings,
            "go_on": resume_hint(run.run),
            "summary": {name: value for name, value in data.items() if name not in ("state", PROGRESS)},
            "conditions": {} if is_running else {name: text[:WHOLE] for name, text in labeled(run.conditions).items()},
            "score": run.score,
            "done": done,
            "failed": failed,
            "state_of_program": _truncate(run.state, WHOLE),
            "demos": [_truncate(for_display(one, run.settings.get(INPUTS, ())), WHOLE // 8) for one in demos],
            "progress": data.get(PROGRESS),
            **_describe_trials(trials, _number(params, "trial", 0, 0, 1_000_000)),
            "score_history": run.score_history(),
            "models": [] if is_running else [_model_usage(use) for use in run.models()],
            "history": [[round(point.at - run.run.created, 2), point.name, point.value] for point in history],
        }


def _describe_trials(trials: Sequence[Trial], selected: int) -> dict[str, Any]:
    by_number = {trial.number: trial.candidate for trial in trials}
    diffs = diff_instructions(by_number[0].state, by_number[selected]) if {0, selected} <= by_number.keys() else []
    has_models = len({one.state.get(MODEL) for one in by_number.values()}) > 1
    compares_cost = has_models or any(trial.meets_target for trial in trials)
    return {
        "trials": [
            {**summary(one), "usd_per_1000": one.usd_per_1000, "state": _truncate(one.candidate.state, WHOLE // 8)}
            for one in trials
        ],
        "importance": importance_of(trials),
        "instruction_diffs": to_builtins(diffs),
        "trade_offs": to_builtins(trade_offs(trials)) if compares_cost else [],
    }


def scores(params: Mapping[str, str], meshes: Meshes = None) -> dict[str, list[Any]]:
    """Return all row indexes and scores as columns. Failed rows are also listed in `failed`."""
    with _trial(params, meshes) as (store, trial):
        found = trial.scores(store)
    return {
        "index": [one.index for one in found],
        "score": [round(one.score, 4) for one in found],
        "failed": [one.index for one in found if one.failed],
    }


def rows(params: Mapping[str, str], meshes: Meshes = None) -> list[dict[str, Any]]:
    """Return rows by index, in the requested order."""
    wanted = [int(one) for one in params.get("at", "").split(",") if one.isdecimal()][:MAX_ROWS]
    with _store() as store:
        run = _find(store, params["run"], meshes)
        trial = _trial_rows(run, params)
        if "whole" in params or not wanted:
            return [_whole(row) for row in trial.select(store, wanted)]
        labels = None if run.is_job else _labels_of(run, trial.select(store, range(SAMPLE_ROWS)))
        return [_brief(row, labels) for row in trial.select(store, wanted)]


def _labels_of(run: StoredRun, first: Iterable[Finished]) -> set[str]:
    sample = [to_stored_row(row) for row in first if len(row.outcome) <= HEAVY_BYTES]
    return label_fields(sample, () if any(row.error is None for row in sample) else run.predicted())


def search(params: Mapping[str, str], meshes: Meshes = None) -> dict[str, list[int]]:
    """Return the indexes of rows whose input, output or error contains the text, ignoring case."""
    text = params.get("text", "").lower()
    if not text:
        raise InvalidInput("text: a search term is required")
    needle, is_ascii = text.encode(), text.isascii()
    found: list[int] = []
    with _trial(params, meshes) as (store, trial):
        for row in trial.rows(store):
            # Serialized strings are UTF-8, and searching the bytes is much faster than decoding them.
            held = row.outcome.lower()
            if needle in held or (not is_ascii and text in held.decode("utf-8", "ignore").lower()):
                found.append(row.index)
    return {"index": found}


def beside(params: Mapping[str, str], meshes: Meshes = None) -> dict[str, Any]:
    """Compare two runs, including the most improved and most regressed rows."""
    with _store() as store:
        return _comparison(_find(store, params["run"], meshes), _find(store, params["other"], meshes))


def compare_remote(store: RunReader, params: Mapping[str, str]) -> dict[str, Any]:
    """Like `beside`, for runs on different nodes."""
    return _comparison(*(StoredRun(store, store.load_run(params[name])) for name in ("run", "other")))


def _comparison(before: StoredRun, after: StoredRun) -> dict[str, Any]:
    found = before.compare(after)
    changed = found.changed
    shown = changed if len(changed) <= MAX_PAIRS else changed[: MAX_PAIRS // 2] + changed[-MAX_PAIRS // 2 :]
    return {
        **{name: getattr(found, name) for name in found.__struct_fields__ if name != "changed"},
        "runs": [_run_summary(before.run), _run_summary(after.run)],
        "trials": [before.best_trial, after.best_trial],
        "changed": [_pair(pair) for pair in shown],
        "diff": before.diff(after),
    }


def _pair(pair: Pair) -> list[Any]:
    return [pair.first, pair.second, round(pair.before, 4), round(pair.after, 4)]


def _run_summary(run: Run) -> dict[str, Any]:
    return {
        "run_id": run.run_id,
        "kind": run.kind,
        "program": title_of(run),
        "state": run.state,
        "standing": run_status(run),
        "created": run.created,
        "score": None if run.settings.get("metric") == NO_METRIC else (run.summary or {}).get("score"),
        "examples": (run.summary or {}).get("examples"),
        "metric": run.settings.get("metric"),
        **{name: run.settings.get(name) for name in ("by", NAME, "model")},
        **{name: (run.summary or {}).get(name) for name in ("failed", "interval", "cost_usd", "spent", "mixed")},
        "data": (run.summary or {}).get("conditions", {}).get("data", [None])[0],
    }


def _brief(row: Finished, labels: Collection[str] | None) -> dict[str, Any]:
    """Return a row's table cells. labels: None for the requests of a job."""
    data: dict[str, Any] = {"index": row.index, "score": row.score, "failed": row.failed}
    if len(row.outcome) > HEAVY_BYTES:
        return {**data, "output": f"{len(row.outcome) / (1 << 20):.0f} MiB; open the row to see its beginning"}
    stored = to_stored_row(row)
    error = error_line(stored)
    cells = split_request(stored) if labels is None else split(stored.example, stored.prediction, labels)
    inputs, wanted, outputs = cells
    if labels is None:
        is_priced = all(use.priced >= use.answered for use in stored.uses)
        data |= {
            "cost_usd": sum(use.money for use in stored.uses) / NANO if is_priced else None,
            "is_reused": row.is_reused,
        }
    return {
        **data,
        "input": line_of(_isolated(inputs), CELL),
        "wanted": line_of(_isolated(wanted), CELL),
        "output": line_of(_isolated(outputs), CELL),
        "error": None if error is None else error[:CELL],
        "truncated": stored.truncated,
        "node": stored.node,
        "seconds": round(stored.seconds, 3),
    }


def _isolated(fields: Any) -> Any:
    """Isolate bidirectional text, so that one field cannot reorder its neighbors on the line."""
    if not isinstance(fields, Mapping) or len(fields) < 2:
        return fields
    return {
        name: f"\u2068{_ISOLATES.sub('', value)}\u2069" if isinstance(value, str) and _BIDI.search(value) else value
        for name, value in fields.items()
    }


def _whole(row: Finished) -> dict[str, Any]:
    stored = to_stored_row(row)
    error, account = stored.error, stored.account or Account()
    return {
        "index": stored.index,
        "score": stored.score,
        "failed": row.failed,
        "input": _truncate(stored.example, WHOLE),
        "output": _truncate(stored.prediction, WHOLE),
        "error": error and {"said": error_line(stored), "traceback": error.traceback[:WHOLE]},
        "node": stored.node,
        "seconds": stored.seconds,
        "at": stored.at,
        "scores": stored.scores,
        "feedback": stored.feedback,
        "truncated": stored.truncated,
        "models": [_model_usage(use) for use in account.uses],
        "steps": [with_media_named([one.name, one.inputs, one.outputs]) for one in account.steps],
    }


def _truncate(value: Any, most: int) -> Any:
    """Return the value as JSON types, or as truncated JSON text if it is too large."""
    data = with_media_named(plain(value))
    text = to_json(data)
    if len(text) <= most:
        return data
    return text[:most].decode("utf-8", "ignore") + f"… (the first {most >> 10} KiB of {len(text) >> 10})"


def _model_usage(use: Use) -> dict[str, Any]:
    return {**use.to_dict(), "cost_usd": cost_of(use)}


@contextmanager
def _store() -> Iterator[Runs]:
    store = open_runs(default_url())
    try:
        yield store
    finally:
        store.close()


@contextmanager
def _run(params: Mapping[str, str], meshes: Meshes = None) -> Iterator[StoredRun]:
    with _store() as store:
        yield _find(store, params["run"], meshes)


def _is_visible(run: Run, meshes: Meshes) -> bool:
    return meshes is None or run.settings.get(MESH, "") in meshes


def _visible_runs(store: Runs, meshes: Meshes, limit: int) -> list[Run]:
    return list(islice((run for run in all_runs(store) if _is_visible(run, meshes)), limit))


def _find(store: Runs, run_id: str, meshes: Meshes) -> StoredRun:
    """Find a run. A private run gives the same error as an unknown one, and the error lists no private ids."""
    for run in matching_runs(store, run_id):
        if _is_visible(run, meshes):
            return StoredRun(store, run)
    raise no_such_run(run_id, _visible_runs(store, meshes, MAX_COMPARED))


@contextmanager
def _trial(params: Mapping[str, str], meshes: Meshes) -> Iterator[tuple[Runs, TrialRows]]:
    with _store() as store:
        yield store, _trial_rows(_find(store, params["run"], meshes), params)


def _trial_rows(run: StoredRun, params: Mapping[str, str]) -> TrialRows:
    return TrialRows(run.run_id, _number(params, "trial", run.best_trial, 0, 1_000_000))


def _number(params: Mapping[str, str], name: str, default: int, least: int, most: int) -> int:
    text = params.get(name, str(default))
    if not text.isdecimal() or not least <= int(text) <= most:
        raise InvalidInput(f"{name}: must be an integer from {least} to {most}, not {text[:40]!r}")
    return int(text)
