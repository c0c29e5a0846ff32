"""What an evaluation gives: rows in input order, the score, and what the run was like."""

from __future__ import annotations

from typing import Any, Literal, TypeAlias

import msgspec

from meshnode.evaluation.scheduler.messages import TaskError
from meshnode.evaluation.table_export import frame, html_table
from meshnode.evaluation.table_export import plain as plain

Mode: TypeAlias = Literal["distributed", "local"]


class Row(msgspec.Struct, frozen=True):
    """One example's outcome. A failed one has `error` set, scores 0.0, and has no prediction unless its metric failed.

    index: the example's place in the input, from 0. node: the name of the node that ran it. seconds: how
    long its program took, and its metric if the node computed that.
    """

    index: int
    score: float
    prediction: Any = None
    error: TaskError | None = None
    node: str = ""
    seconds: float = 0.0


class Spent(msgspec.Struct, frozen=True):
    """What an evaluation has asked of the mesh's models, all tries included.

    usd: as far as prices are known. unpriced_calls: those whose price is not.
    """

    usd: float
    calls: int
    prompt_tokens: int
    completion_tokens: int
    unpriced_calls: int = 0


class EvaluationResult(msgspec.Struct, frozen=True, kw_only=True):
    """The rows and the figures of one evaluation.

    score: 100 * mean over all examples, failed ones as 0, rounded to 2 places. results: empty if they were not kept.
    nodes: how many examples each node did. retries: sends beyond an example's first, for a failure; hedges: for being
    late. resumed: rows taken from an earlier run. complete: False if it was stopped; score and rows then cover what
    was done. run: the id it can be resumed by, if it was kept. versions: of the app, as far as known, each with the
    nodes that ran it; where there is more than one, the score is a mixture. unable: nodes that offer the program and
    could not run it, each with why. spent: on models of the mesh, since the run was first begun.
    save_error: the reason why autosave failed; `run` is then None.
    """

    score: float
    examples: int
    failed: int
    results: list[Row]
    nodes: dict[str, int]
    retries: int
    seconds: float
    mode: Mode
    hedges: int = 0
    resumed: int = 0
    complete: bool = True
    run: str | None = None
    versions: dict[str, list[str]] = {}
    unable: dict[str, str] = {}
    spent: Spent | None = None
    save_error: str | None = None

    def to_json(self) -> dict[str, Any]:
        """What `meshnode eval --json` prints, in plain JSON values.

        "run" only if it was kept, "complete" only if it was not finished, "versions" only if there are several,
        "unable" only if a node was, "spent" only if models of the mesh were asked.
        """
        value: dict[str, Any] = {
            "score": self.score,
            "examples": self.examples,
            "failed": self.failed,
            "results": [row_to_json(row) for row in self.results],
            "nodes": self.nodes,
            "retries": self.retries,
            "seconds": round(self.seconds, 3),
            "mode": self.mode,
        }
        if self.run is not None:
            value["run"] = self.run
        if self.save_error is not None:
            value["save_error"] = self.save_error
        if not self.complete:
            value["complete"] = False
        if len(self.versions) > 1:
            value["versions"] = self.versions
        if self.unable:
            value["unable"] = self.unable
        if self.spent is not None:
            value["spent"] = msgspec.structs.asdict(self.spent)
        return value

    def to_pandas(self) -> Any:
        """A pandas.DataFrame with a row an example; `meshnode.runs.load(result.run)` has what went in, too."""
        return frame(self.results)

    def _repr_html_(self) -> str:
        """For notebooks: the figures, and the ten worst rows."""
        title = f"{self.score:.2f} over {self.examples} examples, {self.failed} failed, {self.seconds:.1f} s"
        return html_table(title, sorted(self.results, key=lambda row: (row.score, row.error is None, row.index))[:10])


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """How far an evaluation is. total: None until known. rate: examples a second lately. seconds_left: None if unknown.

    `score` is 100 * mean of what is done; `nodes` counts examples done, by node name. `run`: the id to resume it by.
    waiting: what rows wait for, if they come slowly: "waiting for the limit of gpt: 500 a minute".
    """

    done: int
    failed: int
    total: int | None
    score: float
    rate: float
    seconds: float
    seconds_left: float | None
    nodes: dict[str, int]
    retries: int
    run: str | None = None
    waiting: str | None = None


def percent(total: float, count: int) -> float:
    """DSPy's score: 100 * mean, rounded to 2 places; 0.0 of nothing."""
    return round(100 * total / count, 2) if count else 0.0


def row_with_its_run(row: Row) -> dict[str, Any]:
    """As `row_to_json`, with the node that ran it and how long its program took."""
    return {**row_to_json(row), "node": row.node, "seconds": round(row.seconds, 6)}


def row_to_json(row: Row) -> dict[str, Any]:
    """{"index", "score", "prediction", "error"} in plain JSON values; error is null or {type, message, traceback}."""
    error = row.error
    return {
        "index": row.index,
        "score": row.score,
        "prediction": plain(row.prediction),
        "error": error and {"type": error.type, "message": error.message, "traceback": error.traceback},
    }
