"""The `demos` commands: select demos by consensus, and show or verify the proof."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.common.dataset_options import columns_option, data_argument, precheck_files
from meshnode.cli.common.file_options import FILE
from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json, print_line, print_pairs, print_status, print_table
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import get, post_for_lines
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.text.terminal_escaping import visible
from meshnode.errors import InvalidInput, MeshError, UnknownMethod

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
@click.option("-k", "k", type=click.IntRange(1), default=8, help="How many demos to choose [8].")
@click.option("--metric", default="exact", help="The metric that scores predictions [exact].")
@click.option(
    "--deadline", "deadline_s", metavar="S", type=float, help="The time limit in seconds [enough for all runs]."
)
@click.option("--out", type=FILE, help="Write the demos and their proof to this file, which works as --state.")
@click.option("--dry-run", is_flag=True, help="Only estimate the number of program runs.")
@mesh_options
@json_option
def select(
    program: str,
    data: tuple[str, ...],
    columns: tuple[str, ...],
    k: int,
    metric: str,
    deadline_s: float | None,
    out: Path | None,
    dry_run: bool,
    node: MeshConnection,
    as_json: bool,
) -> None:
    """Choose demos for a program from examples.

    Shows an estimate of the work, then the round's progress. DATA are files, as for `meshnode eval`.
    """
    from meshnode.cli.common.output_files import check_outputs, write_result
    from meshnode.optimization.demos.round_spec import MAX_DEADLINE_S

    given = precheck_files(data, columns, metric)
    check_outputs({"--out": out}, given.paths)
    train = list(given.examples)
    if estimate := _estimate(program, len(train), k, node):
        runs, most = estimate["runs"], estimate["runs_if_scores_vary"]
        print_status(
            f"estimate: up to {runs:,} program runs on {estimate['nodes']} of the mesh's nodes"
            + (f", or {most:,} if repeating a run can change its score" if most > runs else "")
        )
    if dry_run:
        if not estimate:
            raise UnknownMethod(f"no node can run {program!r}; see `meshnode programs`")
        if as_json:
            print_json(estimate)
        return
    body = {"program": program, "train": train, "k": k, "metric": metric}
    if deadline_s is not None:
        body["deadline_s"] = deadline_s
    found: dict[str, Any] = {}
    with given.in_use(), _live(program) as show:
        for line in post_for_lines(node, "/demos", body, timeout_s=(deadline_s or MAX_DEADLINE_S) + 10):
            if "progress" in line:
                show(line["progress"])
            else:
                found = line["result"]
    if out is not None and found["demos"]:
        write_result(out, json.dumps({"demos": found["demos"], **(found["proof"] or {})}) + "\n")
    _print(found, as_json)
    if warning := found.get("warning"):
        print_status(f"warning: {warning}")
    if not found["demos"]:
        raise MeshError("no demo was selected; check that each example is under 16 KiB, or raise --deadline")
    if out is not None and found["proof"] is None:
        print_status(f"{out} has the demos but no proof, because this node selected locally ({found['reason']})")
    if not any(found["scores"]) and given.warning is None:
        print_status(
            f"no run with demos scored above 0; does {program!r} receive its state, which holds the "
            "demos, through load_state(state) or an argument `state`? If so, check its output: "
            f"meshnode eval {program} DATA --metric {metric}"
        )


@demos.command()
@proof_argument
@json_option
def show(file: Path, as_json: bool) -> None:
    """Show the contents of a proof.

    Lists the demos, scores, proposers and validators; --json adds the source runs. An invalid proof is rejected.
    """
    _print(_plain(_load_proof(file)), as_json)


@demos.command()
@proof_argument
def verify(file: Path) -> None:
    """Check a proof, without a node.

    Exit 1, with the reason, if it is invalid.
    """
    chosen = _load_proof(file)
    assert chosen.proof is not None, "a selection loaded from a proof must have that proof"
    signers = len(chosen.proof.certificate.signatures)
    runs = sum(bool(trace) for trace in chosen.traces)
    print_line(
        f"holds: {len(chosen.demos)} demos, digest {chosen.digest}, {runs} with a recorded trace, "
        f"{signers} of {len(chosen.proof.validators)} validators signed, {chosen.fault_tolerance}"
    )


def _estimate(program: str, examples: int, k: int, node: MeshConnection) -> dict[str, int]:
    """Return the runs and nodes of a selection; empty if no node has the program."""
    from meshnode.optimization.demos.estimate import estimated_runs

    nodes = sum(len(one["nodes"]) for one in get(node, "/programs") if one["name"] == program)
    if not nodes or not examples:
        return {}
    most = estimated_runs(examples, nodes, k, scores_vary=True)
    return {"runs": estimated_runs(examples, nodes, k), "runs_if_scores_vary": most, "nodes": nodes}


@contextmanager
def _live(program: str) -> Iterator[Callable[[dict[str, Any]], None]]:
    """Show progress on stderr: one updating line in a terminal, otherwise one line per phase."""
    from meshnode.optimization.demos.progress import RoundProgress, describe

    is_terminal = sys.stderr.isatty()
    before = ""

    def show(progress: dict[str, Any]) -> None:
        nonlocal before
        current = RoundProgress(**progress)
        if is_terminal:
            sys.stderr.write(f"\r\x1b[K{visible(f'{program}: {describe(current)}')}")
        elif current.phase != before:
            print_status(f"{program}: {describe(current)}")
        sys.stderr.flush()
        before = current.phase

    try:
        yield show
    finally:
        if is_terminal and before:
            sys.stderr.write("\n")


def _load_proof(file: Path) -> Selection:
    import msgspec

    from consensus.selection.agreement import Proof
    from meshnode.optimization.demos import of_proof

    content = file.read_bytes()
    try:
        proof = msgspec.json.decode(content, type=Proof)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidInput(f"{file} is not a proof: {error}") from None
    chosen = of_proof(proof)
    if msgspec.json.decode(content).get("demos", chosen.demos) != chosen.demos:
        raise InvalidInput(f"the demos in {file} differ from those that its proof selects")
    return chosen


def _plain(chosen: Selection) -> dict[str, Any]:
    import msgspec

    plain: dict[str, Any] = msgspec.to_builtins(chosen)
    return plain


def _print(found: dict[str, Any], as_json: bool) -> None:
    if as_json:
        print_json(found)
        return
    pairs = {"decided": found["decided"], "digest": found["digest"]}
    if tolerance := found.get("fault_tolerance"):
        pairs["tolerance"] = tolerance + (
            "; tolerating a dishonest node needs four nodes" if "crash" in tolerance else ""
        )
    if found["reason"]:
        pairs["reason"] = found["reason"]
    if found["proof"] is not None:
        pairs["validators"] = ", ".join(node_id[:12] for node_id in found["proof"]["validators"])
    print_pairs(pairs)
    rows = zip(found["scores"], found["proposers"], found["traces"], found["demos"], strict=True)
    print_table(
        ("#score", "by", "#steps", "demo"),
        (
            (f"{score:.3f}", " ".join(one[:12] for one in by), str(len(trace)), json.dumps(demo, ensure_ascii=False))
            for score, by, trace, demo in rows
        ),
    )
