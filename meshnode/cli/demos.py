"""The `demos` commands: select demos by consensus, and show or verify the proof."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.dataset_options import columns_option, data_argument
from meshnode.cli.file_options import FILE
from meshnode.cli.http_client import post_for_lines
from meshnode.cli.options import json_option, node_option
from meshnode.cli.output import print_json, print_line, print_pairs, print_status, print_table
from meshnode.errors import InvalidInput

if TYPE_CHECKING:
    from meshnode.optimisation.demos import Selection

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
@click.option("--deadline", "deadline_s", metavar="S", type=float, default=60.0, help="The time limit in seconds [60].")
@click.option("--out", type=FILE, help="Write the proof to this file.")
@node_option
@json_option
def select(
    program: str,
    data: tuple[str, ...],
    columns: tuple[str, ...],
    k: int,
    metric: str,
    deadline_s: float,
    out: Path | None,
    node: str | None,
    as_json: bool,
) -> None:
    """Choose demos for a program from examples.

    Shows the round's progress. DATA are files, as for `meshnode eval`.
    """
    import msgspec

    from meshnode.cli.dataset_options import precheck_files
    from meshnode.cli.output_files import check_outputs, write_result

    given = precheck_files(data, columns, metric)
    check_outputs({"--out": out}, given.paths)
    body = {
        "program": program,
        "train": list(given.examples),
        "k": k,
        "metric": metric,
        "deadline_s": deadline_s,
    }
    found: dict[str, Any] = {}
    with given.in_use(), _live(program) as show:
        for line in post_for_lines(node, "/demos", body, timeout_s=deadline_s + 10):
            if "progress" in line:
                show(line["progress"])
            else:
                found = line["result"]
    if out is not None and found["proof"] is not None:
        write_result(out, msgspec.json.encode(found["proof"]).decode())
    _print(found, as_json)
    if out is not None and found["proof"] is None:
        print_status(
            f"nothing was written to {out}: only a mesh-wide selection has a proof, and this node selected locally "
            f"({found['reason']})"
        )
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
    assert chosen.proof is not None, "the selection was built from a proof"
    signers = len(chosen.proof.certificate.signatures)
    runs = sum(bool(trace) for trace in chosen.traces)
    print_line(
        f"holds: {len(chosen.demos)} demos, digest {chosen.digest}, {runs} with the trace of a run, "
        f"{signers} of {len(chosen.proof.validators)} validators signed"
    )


@contextmanager
def _live(program: str) -> Iterator[Callable[[dict[str, Any]], None]]:
    """Show progress on stderr: one updating line in a terminal, otherwise one line per phase."""
    from meshnode.core.text.terminal_escaping import visible
    from meshnode.optimisation.demos.progress import RoundProgress, describe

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
    from meshnode.optimisation.demos import of_proof

    try:
        proof = msgspec.json.decode(file.read_bytes(), type=Proof)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidInput(f"{file} is not a proof: {error}") from None
    return of_proof(proof)


def _plain(chosen: Selection) -> dict[str, Any]:
    import msgspec

    plain: dict[str, Any] = msgspec.to_builtins(chosen)
    return plain


def _print(found: dict[str, Any], as_json: bool) -> None:
    if as_json:
        print_json(found)
        return
    pairs = {"decided": found["decided"], "digest": found["digest"]}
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
