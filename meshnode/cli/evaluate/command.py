"""eval: run a file of examples through a program, on the mesh or in this process."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from itertools import product
from math import fsum
from operator import itemgetter
from pathlib import Path
from statistics import fmean, stdev
from textwrap import shorten
from typing import TYPE_CHECKING, Any, Literal

import click

from meshnode.cli.common.dataset_options import data_argument, data_options, metrics_option, precheck_files
from meshnode.cli.common.file_options import FILE, read_state
from meshnode.cli.common.options import budget_option, json_option
from meshnode.cli.common.output import (
    failure_pairs,
    print_json,
    print_json_object,
    print_line,
    print_pairs,
    print_status,
    print_table,
    reserve_stdout,
)
from meshnode.cli.common.warning_output import print_warnings
from meshnode.cli.connection.flags import APP_HELP, app_options, check_app_flags, mesh_options
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.evaluate.variants import print_variants, variants_of
from meshnode.cli.runs.detached import check_detach, detach_options, submit_detached
from meshnode.core.text.counts import counted
from meshnode.errors import InvalidInput

if TYPE_CHECKING:
    from meshnode.cli.evaluate.rows import EvalRowWriter
    from meshnode.evaluation.results import Row

SECONDS = click.FloatRange(0.001, 86_400)
EXIT_FAILED = 1
EXIT_UNDER = 3


@click.command("eval")
@click.argument("program")
@data_argument
@metrics_option
@data_options
@click.option(
    "--distributed",
    metavar="auto|true|false",
    default="auto",
    help="Where to run: auto uses all nodes that have the program, or else the contacted node.",
)
@click.option(
    "--timeout",
    "task_timeout_s",
    metavar="S",
    type=SECONDS,
    help="The timeout per example, in seconds [the node's setting].",
)
@click.option("--retry-timeouts", is_flag=True, help="Retry timed-out examples on other nodes.")
@click.option("--same-app", is_flag=True, help="Fail if the nodes run different versions of the program.")
@click.option(
    "--state",
    "states",
    metavar="STATE.json",
    type=FILE,
    multiple=True,
    help="A file with the program's state. Repeat it to compare states.",
)
@click.option(
    "--model",
    "models",
    metavar="NAME",
    multiple=True,
    help="Send the program's chat requests to this mesh model. Repeat it to compare models.",
)
@click.option("--race", is_flag=True, help="With several models or states: drop those that trail, to save calls.")
@click.option("--limit", metavar="N", type=click.IntRange(1), help="Use only the first N examples.")
@click.option("--pin-variables", is_flag=True, help="Keep the shared variables as they are at the start.")
@click.option(
    "--cache/--no-cache",
    default=None,
    help="Whether cached model responses may be used. By default they are, except in repeats and comparisons.",
)
@click.option(
    "--keep/--no-keep",
    default=None,
    help="Store each row before it counts, or do not store the run. By default, rows are stored in the background.",
)
@budget_option("--budget", "budget", description="Stop once the run has spent this much on models.")
@click.option("--resume", metavar="RUN", help="Resume a stored run, skipping completed examples.")
@click.option("--retry-failed", is_flag=True, help="With --resume: also run the failed rows again.")
@click.option("--wait-out-outages", is_flag=True, help="Wait for an unavailable service or node without a time limit.")
@click.option("--out", metavar="FILE", type=FILE, help="Write each row to a .jsonl or .csv file.")
@click.option(
    "--junit", metavar="FILE", type=FILE, help="Write a JUnit report for CI servers, with a test case for each row."
)
@click.option("--fail-under", metavar="S", type=float, help="Exit with 3 if the score is below S.")
@click.option(
    "--repeat",
    metavar="N",
    type=click.IntRange(1, 1000),
    default=1,
    help="Evaluate N times and show how much the score varies.",
)
@detach_options
@app_options(APP_HELP.format("Evaluate"))
@mesh_options
@json_option
def evaluate(
    program: str,
    data: tuple[str, ...],
    metrics: tuple[str, ...],
    columns: tuple[str, ...],
    states: tuple[Path, ...],
    models: tuple[str, ...],
    race: bool,
    cache: bool | None,
    keep: bool | None,
    budget: float | None,
    resume: str | None,
    out: Path | None,
    junit: Path | None,
    fail_under: float | None,
    repeat: int,
    detach: bool,
    name: str | None,
    notify: str | None,
    node: MeshConnection,
    as_json: bool,
    **flags: Any,
) -> None:
    """Evaluate a program over examples and show the score.

    DATA are files or glob patterns: JSON Lines, JSON, CSV, TSV, Excel or Parquet; - is standard input.
    """
    from meshnode.cli.common.output_files import check_outputs
    from meshnode.cli.evaluate.clients import program_client
    from meshnode.cli.evaluate.rows import EvalRowWriter

    check_app_flags(node)
    variants = variants_of(models, states, name)
    is_single = repeat == 1 and len(variants) == 1
    if race and (len(variants) < 2 or repeat > 1 or detach):
        what = "needs a repeated --model or --state, and cannot be combined with --repeat or --detach"
        raise click.BadParameter(what, param_hint="--race")
    given = request_options(
        metrics[0] if len(metrics) == 1 else list(metrics),
        None,
        budget=budget,
        resume=resume,
        cache=is_single if cache is None else cache,
        **flags,
    )
    attached = {"--resume": resume, "--out": out, "--junit": junit, "--fail-under": fail_under}
    check_detach(detach, {**attached, "--no-keep": keep is False or None, "--repeat": repeat > 1 or None}, notify)
    found = precheck_files(data, columns, metrics[0], flags["limit"], metrics[1:])
    if not is_single and (found.total is None or resume is not None or out is not None or junit is not None):
        what = "needs data that can be read again, and cannot be combined with --resume, --out or --junit"
        raise click.BadParameter(what, param_hint="--repeat" if repeat > 1 else "a repeated --model or --state")
    if found.total is not None:
        given["total"] = found.total
    client = program_client(node, detach=detach)
    check_outputs({"--out": out, "--junit": junit}, [*found.paths, *states, *client.input_files()])
    if len(models) > 1:
        client.check_models(models)
    reserve_stdout()
    if detach:
        submissions = [given | variant for variant in variants.values()]
        with found.in_use():
            submit_detached(
                program, found.examples, submissions, notify=notify, node=node, client=client, as_json=as_json
            )
        return
    if race:
        from meshnode.cli.evaluate.in_process import InProcessProgramClient

        racer = client if isinstance(client, InProcessProgramClient) else InProcessProgramClient.for_flags(node)
        with found.in_use():
            raced = racer.race(program, found.examples, variants, given, keep=keep)
        print_variants(raced, as_json=as_json)
        for label, result in raced:
            print_warnings(result, label)
        exit_by_score([max((one for _, one in raced if "dropped" not in one), key=itemgetter("score"))], fail_under)
        return
    labeled: list[tuple[str, dict[str, Any]]] = []
    again = found.examples if found.total is not None else None
    with found.in_use(), ExitStack() as finally_print:
        for (label, variant), number in product(variants.items(), range(repeat)):
            with EvalRowWriter(again, out=out, junit=junit, all_of_them=as_json and is_single) as rows:
                result = client.evaluate(program, found.examples, given | variant, rows.take, keep=keep)
                labeled.append((label, result))
                if not is_single and (error := next((row.error for row in rows.worst() if row.error), None)):
                    example = f"{error.type}: {shorten(error.message, 200)}"
                    failed = counted(result["failed"], "row")
                    print_status(f"{label or f'run {number + 1}'}: {failed} failed, e.g. {example}")
                if is_single:
                    try:
                        rows.commit(all_failed=result["examples"] == result.get("failed", 0))
                    finally:  # a file that cannot be written must not lose the score
                        print_result(result, rows, as_json=as_json)
                elif len(variants) == 1 and not as_json:
                    print_line(f"{number + 1:>4}  {result['score']:.2f}")
                elif len(variants) > 1 and len(labeled) == 1:  # a later failure must not lose this result
                    finally_print.callback(print_variants, labeled, as_json=as_json)
    results = [result for _, result in labeled]
    for label, result in labeled:
        print_warnings(result, label if len(variants) > 1 else "")
    if repeat > 1 and len(variants) == 1:
        _print_repeats(results, as_json=as_json)
    for label in variants:
        exit_by_score([result for own, result in labeled if own == label], fail_under)


def exit_by_score(results: list[dict[str, Any]], fail_under: float | None) -> None:
    """Exit with an error if every example failed, or if the mean score is too low."""
    score = fsum(result["score"] for result in results) / len(results)
    if all(result["examples"] == result.get("failed", 0) for result in results):
        click.get_current_context().exit(EXIT_FAILED)
    if fail_under is not None and score < fail_under:
        print_status(f"score {score:.2f} is below {fail_under:g}")
        click.get_current_context().exit(EXIT_UNDER)


def request_options(
    metric: str | list[str],
    state: Path | None,
    *,
    distributed: str,
    budget: float | None,
    resume: str | None,
    cache: bool | None,
    **flags: Any,
) -> dict[str, Any]:
    """Validate the flags that `eval` and `run` share, and return them as options of POST /evaluate."""
    from msgspec.structs import asdict

    from meshnode.evaluation.request import EvaluationRequest

    mode = _distributed(distributed)
    if flags["retry_failed"] and resume is None:
        raise click.BadParameter("needs the run whose rows failed: add --resume RUN", param_hint="--retry-failed")
    # Defaults are left out, because a detached run stores only the options that were given.
    defaults = asdict(EvaluationRequest()) | {"task_timeout_s": None}
    shared = {"distributed": mode, "cache": cache is not False, **flags}
    options = {"metric": metric, "run": resume, "budget_usd": budget}
    options |= {name: value for name, value in shared.items() if value != defaults.get(name)}
    given: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
    if state is not None:
        given["state"] = read_state(state, "--state", InvalidInput)
    return given


def print_result(result: dict[str, Any], rows: EvalRowWriter, *, as_json: bool) -> None:
    """Print a result."""
    from meshnode.evaluation.results import STATISTICS

    if not as_json:
        _print(result, rows)
        return
    summary = {name: value for name, value in result.items() if name not in ("page", *STATISTICS)}
    if rows.count:
        print_json_object(summary, "results", rows.all())
    else:
        print_json(summary)


def _print_repeats(results: list[dict[str, Any]], *, as_json: bool) -> None:
    """Print the mean and spread of repeated evaluations."""
    scores = [result["score"] for result in results]
    mean, spread = round(fmean(scores), 2), round(stdev(scores), 2)
    summary = {"score": mean, "spread": spread, "least": min(scores), "most": max(scores)}
    if as_json:
        print_json({**summary, "runs": results})
    else:
        print_pairs({**summary, "spread": f"{summary['spread']:.2f} (standard deviation of {len(scores)})"})


def _print(result: dict[str, Any], written: EvalRowWriter) -> None:
    from meshnode.cli.runs.rows import format_failed, format_spend, print_rows, score_pairs

    examples = result["examples"]
    rate = examples / result["seconds"] if result["seconds"] else 0.0
    rows = sorted(result["nodes"].items(), key=lambda item: (-item[1], item[0]))
    print_table(
        ("node", "#examples", "#share"),
        ((name, count, f"{100 * count / max(examples, 1):.1f} %") for name, count in rows),
    )
    print_pairs(
        {
            **score_pairs(result),
            "examples": examples,
            "failed": format_failed(result),
            **failure_pairs(result),
            "retries": result["retries"],
            "time": f"{result['seconds']:.2f} s ({rate:.1f} examples/s)",
            "mode": result["mode"],
            **({"spent": format_spend(result["spent"])} if "spent" in result else {}),
            **{name: result[name] for name in ("run", "name", "page") if result.get(name)},
        }
    )
    if versions := result.get("versions"):
        summary = "; ".join(f"{version} on {', '.join(nodes)}" for version, nodes in versions.items())
        print_line(f"the score is a mixture of {len(versions)} versions of the app: {summary}")
    for node, why in result.get("unable", {}).items():
        print_line(f"{node} could not run it: {why}")
    worst = written.worst()
    if worst:
        hint = f"; for all rows, run `meshnode runs show {result['run']} --rows`" if "run" in result else ""
        print_line(f"the worst rows{hint}")
        print_rows(worst, as_json=False, predicted=written.predicted)
        _warn_type_mismatch(worst, written.correct)


def _warn_type_mismatch(worst: list[Row], correct: Row | None) -> None:
    """Advise converting a column, unless a correct row shows that the metric copes, as with a typed signature."""
    from meshnode.evaluation.metrics.precheck import type_mismatch

    def advice_for(row: Row) -> str | None:
        if row.error is None and isinstance(row.example, Mapping) and isinstance(row.prediction, Mapping):
            return type_mismatch(row.example, row.prediction)
        return None

    advice = next(filter(None, map(advice_for, worst)), None)
    if advice is not None and (correct is None or advice_for(correct) is None):
        print_status(advice)


def _distributed(given: str) -> bool | Literal["auto"]:
    match given.lower():
        case "auto":
            return "auto"
        case "true":
            return True
        case "false":
            return False
    raise click.BadParameter(f"{given!r} is not auto, true or false", param_hint="--distributed")
