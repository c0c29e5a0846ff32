"""runs rescore: score a stored run's predictions again."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

import click

from meshnode.cli.common.dataset_options import metrics_option
from meshnode.cli.common.options import budget_option, json_option, runs_option
from meshnode.cli.common.output import print_json, print_pairs, print_status, reserve_stdout
from meshnode.cli.common.warning_output import print_warning, print_warnings
from meshnode.cli.connection.flags import app_options, mesh_options
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.runs.lookup import load_run
from meshnode.cli.runs.resume_hint import print_continuation, with_resume_hint
from meshnode.core.run_warnings import listen_for_warnings, warn
from meshnode.core.text.counts import counted


@click.command()
@click.argument("run")
@metrics_option
@click.option("--name", metavar="NAME", help="A name for the new run, to use instead of its id.")
@budget_option("budget", description="The spending limit for metrics that call a model.")
@app_options("Score in this process with this app. No node is needed.")
@runs_option
@mesh_options
@json_option
def rescore(
    run: str,
    metrics: tuple[str, ...],
    name: str | None,
    budget: float | None,
    url: str | None,
    node: MeshConnection,
    as_json: bool,
) -> None:
    """Score a run's stored predictions with other metrics.

    The program is not called, and the result is a new run. Built-in metrics need no node. An app's metrics run on the
    mesh, or here with --app.
    """
    import msgspec

    from meshnode.cli.evaluate.clients import program_client
    from meshnode.cli.evaluate.command import exit_by_score
    from meshnode.cli.evaluate.execution import HttpProgramClient
    from meshnode.cli.runs.rows import format_failed, format_spend, score_pairs
    from meshnode.evaluation.conditions import measurement_warnings
    from meshnode.evaluation.metrics import is_built_in
    from meshnode.evaluation.results import Row, Spent, row_from_json
    from meshnode.runs.rescoring import score_here
    from meshnode.storage.run_liveness import run_status

    # --node and --seed say where the run is stored, also with an app.
    client = HttpProgramClient(node) if node.app is None else program_client(replace(node, node=None, seeds=()))
    options = {"metric": list(metrics), "predictions": True, "budget_usd": budget}

    def score_in_workers(inputs: Iterable[Mapping[str, Any]], on_row: Callable[[Row], None]) -> Spent | None:
        def take(fields: dict[str, Any]) -> None:
            on_row(row_from_json(fields))

        scored = client.evaluate(stored.program, inputs, options, take, keep=False)
        recounted = measurement_warnings(scored)  # the new run counts its own rows
        warn(*(text for text in scored.get("warnings", ()) if text not in recounted))
        spent: Spent | None = msgspec.convert(scored.get("spent"), Spent | None)
        return spent

    reserve_stdout()
    with load_run(run, url, node if url is None else None) as stored, listen_for_warnings(print_warning):
        score = score_here(metrics) if node.app is None and all(map(is_built_in, metrics)) else score_in_workers
        with with_resume_hint(lambda: None):
            result = stored.rescore_with(score, metrics, name=name).summary()
    if as_json:
        print_json({**result, "rescored_from": stored.run_id})
    else:
        spent = {"spent": format_spend(result["spent"])} if "spent" in result else {}
        counts = {"examples": result["examples"], "failed": format_failed(result)}
        print_pairs({**score_pairs(result), **counts, **spent, "run": result["run"]})
    print_warnings(result)
    if result["failed"]:
        print_status(f"{counted(result['failed'], 'row')} failed; see `meshnode runs show {result['run']} --failed`")
    status = run_status(stored.run)
    if status != "done":
        print_warning(f"run {stored.run_id} is not complete ({status}), so rows may be missing")
        print_continuation(stored.run, node)
    exit_by_score([result], None)
