"""Prints the progress and the result of a demo selection."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from meshnode.cli.common.output import print_json, print_line, print_pairs, print_status, print_table
from meshnode.cli.optimize.report import held_out_pairs
from meshnode.cli.optimize.result_file import print_loading
from meshnode.cli.optimize.selection_file import write_selection
from meshnode.core.text.terminal_escaping import visible
from meshnode.errors import MeshError

MAX_DEMO_CHARS = 400  # in the table; --json and the file have whole demos


@contextmanager
def round_view(program: str) -> Iterator[Callable[[dict[str, Any]], None]]:
    """Show progress on stderr: one updating line in a terminal, otherwise a few lines per phase."""
    from meshnode.optimization.demos.progress import RoundProgress, describe

    is_terminal = sys.stderr.isatty()
    before = ""

    def show(progress: dict[str, Any]) -> None:
        nonlocal before
        if "round" not in progress:  # a detached selection between two coordinators
            if (waiting := progress.get("waiting")) and waiting != before:
                print_status(f"{program}: {waiting}")
                before = waiting
            return
        current = RoundProgress(**progress["round"])
        quarter = 4 * current.scored // max(1, current.candidates) if current.phase == "commitments" else 0
        stage = f"{current.phase} {bool(current.reason)} {quarter}"
        if is_terminal:
            sys.stderr.write(f"\r\x1b[K{visible(f'{program}: {describe(current)}')}")
        elif stage != before:
            print_status(f"{program}: {describe(current)}")
        sys.stderr.flush()
        before = stage

    try:
        yield show
    finally:
        if is_terminal and before:
            sys.stderr.write("\n")


def report_selection(found: dict[str, Any], out: Path | None, *, as_json: bool) -> None:
    """Write the demos and their proof to `out`, and print them with their warnings. Raises MeshError without demos."""
    loadable = None
    try:
        if out is not None and found["demos"]:
            loadable = write_selection(found, out)
    finally:  # a file that cannot be written must not lose the result
        print_selection(found, as_json=as_json)
    if warning := found.get("warning"):
        print_status(f"warning: {warning}")
    if not found["demos"]:
        raise MeshError("no demo was selected; give more examples, or raise --deadline")
    if found["proof"] is None:
        print_status(f"warning: NOT AGREED BY THE MESH; one node selected these demos, because {found['reason']}")
        if out is not None:
            print_status(f"{out} has the demos but no proof")
    if out is not None and found.get("dspy_state"):
        print_loading(out, loadable, found["dspy_state"], found.get("base", {}))


def print_selection(found: dict[str, Any], *, as_json: bool) -> None:
    """Print a `Selection`, given as its JSON."""
    from meshnode.cli.runs.rows import format_spend
    from meshnode.optimization.dspy_state import for_display

    if (tested := found.get("held_out")) and tested["difference"] < 0:
        doubt = " That may be chance." if tested["difference_interval"][1] >= 0 else ""
        (print_status if as_json else print_line)(
            f"The program scores better without demos: {tested['base_score']:.2f}, against {tested['score']:.2f} with "
            f"them, on {tested['examples']} held-out examples.{doubt}"
        )
    if as_json:
        print_json(found)
        return

    def names(node_ids: Iterable[str]) -> str:
        return ", ".join(found.get("hosts", {}).get(one, one[:12]) for one in node_ids)

    pairs = {"decided": found["decided"], "digest": found["digest"]}
    if tolerance := found.get("fault_tolerance"):
        pairs["tolerance"] = tolerance + (
            "; tolerating a dishonest node needs four nodes" if "crash" in tolerance else ""
        )
    if found["reason"]:
        pairs["reason"] = found["reason"]
    if found["proof"] is not None:
        pairs["validators"] = names(found["proof"]["validators"])
    if found.get("held_out"):
        pairs |= held_out_pairs(found["held_out"], 1, "{:.2f} without demos")
    elif found.get("run"):
        pairs["improvement"] = "not measured; a held-out score needs 40 examples, and a --test-share above 0"
    pairs |= {"spent": format_spend(found["spent"])} if found.get("spent") else {}
    print_pairs(pairs | ({"run": found["run"]} if found.get("run") else {}))
    # Earlier releases name the inputs only in the traces of a DSPy program, whose steps have a predictor.
    steps = (step for trace in found["traces"] for step in trace if "predictor" in step)
    inputs = found.get("inputs") or [name for step in steps for name in step.get("inputs", ())]
    demos = [for_display(demo, inputs) for demo in found["demos"]]
    rows = zip(found["scores"], found["proposers"], found["traces"], demos, strict=True)
    print_table(
        ("#score", "by", "#steps", "demo"),
        ((f"{100 * score:.2f}", names(by), str(len(trace)), _excerpt(demo)) for score, by, trace, demo in rows),
    )


def _excerpt(demo: dict[str, Any]) -> str:
    text, half = json.dumps(demo, ensure_ascii=False), MAX_DEMO_CHARS // 2
    return text if len(text) <= MAX_DEMO_CHARS else f"{text[:half]} … {text[-half:]}"
