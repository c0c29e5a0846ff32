"""The `demos` commands: select demos by consensus, and show or verify the proof."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.common.dataset_options import columns_option, data_argument, precheck_files
from meshnode.cli.common.file_options import FILE
from meshnode.cli.common.integer_or_word import IntegerOrWord
from meshnode.cli.common.options import budget_option, json_option
from meshnode.cli.common.output import print_json, print_line, print_status, reserve_stdout
from meshnode.cli.common.warning_output import print_warning, warn_of_input
from meshnode.cli.connection.flags import app_option, check_app_flags, mesh_options
from meshnode.cli.connection.http_client import get, post, post_for_lines
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.optimize.selection_file import read_selection
from meshnode.cli.optimize.selection_report import describe_tolerance, print_selection, report_selection, round_view
from meshnode.cli.runs.detached import check_detach, detach_options, submit_detached
from meshnode.cli.runs.resume_hint import with_resume_hint
from meshnode.core.text.counts import counted
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import MeshError, UnknownMethod

if TYPE_CHECKING:
    from meshnode.optimization.demos import Selection

proof_argument = click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))


@click.group()
def demos() -> None:
    """Choose demos with the whole mesh, and check the result."""


@demos.command()
@click.argument("program")
@data_argument
@columns_option
@click.option(
    "-k",
    "k",
    metavar="N|auto",
    type=IntegerOrWord(1, "auto"),
    default=8,
    help="How many demos to choose; auto tries up to 64, in far fewer runs [8].",
)
@click.option(
    "--tolerate",
    metavar="F|max",
    type=IntegerOrWord(0, "max"),
    help="Check scores against this many lying nodes. Each costs the scoring once more [1 from four nodes up].",
)
@click.option(
    "--metric", "metrics", multiple=True, help="The metric [exact]. It compares `answer`, or FIELD with exact@FIELD."
)
@click.option("--deadline", "deadline_s", metavar="S", type=float, help="The time limit in seconds [none].")
@budget_option(description="Pause once the selection has spent this much on models.")
@click.option("--random-seed", "seed", metavar="N", type=int, help="The seed of all random choices [0].")
@click.option(
    "--test-share",
    metavar="F",
    type=click.FloatRange(0, 0.5, max_open=True),
    help="Set this share of DATA aside for the held-out score; 0 for none [0.25].",
)
@click.option("--resume", "run", metavar="RUN", help="Resume a selection that was stopped.")
@click.option("--out", type=FILE, help="Write the demos and their proof to this file, for DSPy's load or --state.")
@click.option("--dry-run", is_flag=True, help="Only estimate the number of program runs.")
@detach_options
@app_option("Take this folder to the hosts, and run this app there. The selection then survives any one host.")
@mesh_options
@json_option
def select(
    program: str,
    data: tuple[str, ...],
    columns: tuple[str, ...],
    metrics: tuple[str, ...],
    out: Path | None,
    dry_run: bool,
    detach: bool,
    notify: str | None,
    node: MeshConnection,
    as_json: bool,
    **settings: Any,
) -> None:
    """Choose demos for a program from examples.

    Shows an estimate of the work, then the round's progress. DATA are files, as for `meshnode eval`.
    """
    from meshnode.cli.common.output_files import check_outputs
    from meshnode.cli.evaluate.clients import program_client
    from meshnode.evaluation.table_export import plain
    from meshnode.optimization.demos.request import sampled, selection_request
    from meshnode.optimization.demos.result import ALL_ZERO

    metric, *others = metrics or ("exact",)
    if others:
        warn_of_input(f"a selection uses only the first metric, {metric}")
    check_app_flags(node)
    check_detach(detach, {"--resume": settings["run"], "--out": out}, notify)
    if node.app is not None and settings["run"] is not None:
        raise click.BadParameter("cannot be combined with --app; use `meshnode runs resume`", param_hint="--resume")
    options = {name: value for name, value in settings.items() if value is not None}  # earlier releases know fewer
    selection_request(program, {"k": options["k"]})  # so that a dry run rejects it too
    given = precheck_files(data, columns, metric)
    check_outputs({"--out": out}, given.paths)
    if given.warning:
        warn_of_input(given.warning)
    examples = [plain(one) for one in given.examples]
    train = list(sampled(examples, options.get("seed", 0)))
    if len(train) < len(examples):
        print_status(
            f"the data is large, so the selection uses a random {len(train):,} of its {len(examples):,} examples"
        )
    if estimate := _estimate(program, len(train), options, node):
        _print_estimate(estimate, options.get("tolerate"))
    if dry_run:
        _warn_of_labels(train, metric, options["k"])
        if not estimate:
            hint = did_you_mean(program, (one["name"] for one in get(node, "/programs")), end=" ")
            raise UnknownMethod(f"no node can run {program!r}; {hint}see `meshnode programs`")
        if as_json:
            print_json(estimate)
        return
    submission = {"metric": metric, "select": options}
    if detach or node.app is not None:
        reserve_stdout()
    if detach:
        client = program_client(node, detach=True)
        submit_detached(program, train, [submission], node=node, client=client, as_json=as_json, notify=notify)
        return
    if node.app is not None:
        found = _wait(program_client(node, detach=True).submit(program, train, submission), node, as_json)
    else:
        found = _select_attached({"program": program, "train": train, "metric": metric, **options}, node)
    report_selection(found, out, as_json=as_json)
    scores = [*found["scores"], *(one["score"] for one in found.get("sizes", ()))]
    if not any(scores) and given.warning is None:
        print_warning(ALL_ZERO.format(program=program, metric=metric))  # an earlier release does not list it


@demos.command()
@proof_argument
@json_option
def show(file: Path, as_json: bool) -> None:
    """Show the contents of a proof.

    Lists the scores, all demos and the validators; --json adds the source runs. An invalid proof is rejected.
    """
    chosen = read_selection(file)
    print_selection(_plain(chosen), as_json=as_json)
    if (chosen.held_out or chosen.sizes) and not as_json:
        print_status("the proof covers neither the held-out score nor the sizes tried")


@demos.command()
@proof_argument
def verify(file: Path) -> None:
    """Check a proof, without a node.

    Exit 1, with the reason, if it is invalid.
    """
    chosen = read_selection(file)
    assert chosen.proof is not None, "a selection loaded from a proof must have that proof"
    signers = len(chosen.proof.certificate.signatures)
    runs = sum(bool(trace) for trace in chosen.traces)
    print_line(
        f"the proof is valid: {counted(len(chosen.demos), 'demo')}, digest {chosen.digest}, "
        f"{runs} with a recorded trace, "
        f"{signers} of {counted(len(chosen.proof.validators), 'validator')} signed, "
        f"{describe_tolerance(_plain(chosen))}"
    )


def _select_attached(body: dict[str, Any], node: MeshConnection) -> dict[str, Any]:
    from meshnode.cli.evaluate.execution import check_budget_at_other_build
    from meshnode.optimization.demos.round_spec import MAX_DEADLINE_S

    check_budget_at_other_build(node, body["program"], body)
    run = None
    with with_resume_hint(lambda: run), round_view(body["program"]) as show:
        for line in post_for_lines(node, "/demos", body, timeout_s=body.get("deadline_s", MAX_DEADLINE_S) + 10):
            if "result" in line:
                return dict(line["result"])
            if "progress" in line:
                run = line.get("run")
                show({"round": line["progress"]})
    raise MeshError("the node stopped before the selection finished; with --detach, another would take it over")


def _wait(status: dict[str, Any], node: MeshConnection, as_json: bool) -> dict[str, Any]:
    """Return the result of a detached selection. Unlike in `runs wait`, Ctrl-C stops its spending."""
    from meshnode.cli.runs.control import follow_selection

    try:
        return follow_selection(status, node, as_json=as_json)
    except KeyboardInterrupt:
        post(node, f"/detached-runs/{status['run']}/pause")
        print_status(f"paused; continue with `meshnode runs resume {status['run']}`")
        raise


def _warn_of_labels(examples: list[Any], metric: str, k: Any) -> None:
    """Give a dry run the warnings of a real one, as far as the metric or a column's name shows the labels."""
    from meshnode.optimization.demo_fields import DemoFields, named_labels
    from meshnode.optimization.demo_labels import DemoLabels
    from meshnode.optimization.demos.label_coverage import uncovered_labels

    fields = DemoFields(outputs=sorted(named_labels({name for one in examples for name in one}, metric)))
    labels = DemoLabels(examples, fields)
    for warning in (uncovered_labels(labels, k), *labels.warnings()):
        print_warning(warning)


def _estimate(program: str, examples: int, options: dict[str, Any], node: MeshConnection) -> dict[str, int]:
    """Return the runs, nodes and tolerated liars of a selection; empty if no node has the program."""
    from meshnode.optimization.demos.coordinator import BOUNDED_FORMAT
    from meshnode.optimization.demos.estimate import TEST_SHARE, estimated_runs, liars_for

    members = [one for one in get(node, "/members?releases") if one["role"] == "node" and one["state"] != "left"]
    hosts = members if node.app is not None else ()
    nodes = sum(bool(one.get("accepts_apps")) and one["state"] == "alive" for one in hosts)
    nodes = nodes or sum(len(one["nodes"]) for one in get(node, "/programs") if one["name"] == program)
    if not nodes or not examples:
        return {}
    is_upgraded = all(one.get("format", 0) >= BOUNDED_FORMAT for one in members)
    tolerate: Any = options.get("tolerate") if is_upgraded else "max"
    runs = partial(estimated_runs, examples, nodes, options["k"], test_share=options.get("test_share", TEST_SHARE))
    return {
        "runs": runs(tolerate=tolerate),
        "runs_if_scores_vary": runs(tolerate=tolerate, scores_vary=True),
        "runs_without_checks": runs(tolerate=0 if is_upgraded else "max"),
        "nodes": nodes,
        "tolerated": liars_for(nodes, tolerate),
    }


def _print_estimate(estimate: dict[str, int], asked: int | str | None) -> None:
    runs = estimate["runs"]
    most = estimate["runs_if_scores_vary"]
    liars = estimate["tolerated"]
    print_status(
        f"estimate: up to {runs:,} program runs on {estimate['nodes']} of the mesh's nodes"
        + (f", or {most:,} if repeating a run can change its score" if most > runs else "")
        + "; more if runs fail"
    )
    if liars:
        least = estimate["runs_without_checks"]
        remedy = f"with --tolerate 0, up to {least:,} runs" if least < runs else "upgrade all nodes for --tolerate"
        print_status(f"to tolerate {counted(liars, 'lying node')}, {liars + 1} nodes make each scoring run; {remedy}")
    if isinstance(asked, int) and liars < asked:
        print_status(f"warning: --tolerate {asked} needs {3 * asked + 1} nodes, so the selection tolerates {liars}")


def _plain(chosen: Selection) -> dict[str, Any]:
    import msgspec

    plain: dict[str, Any] = msgspec.to_builtins(chosen)
    return plain
