"""Prints the progress and the result of a demo selection."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from meshnode.cli.common.output import (
    print_gap,
    print_json,
    print_line,
    print_pairs,
    print_status,
    print_table,
)
from meshnode.cli.common.warning_output import print_once, print_warning, print_warnings
from meshnode.cli.optimize.report import print_report
from meshnode.cli.optimize.result_file import print_loading
from meshnode.cli.optimize.selection_file import write_base, write_selection
from meshnode.core.text.counts import counted
from meshnode.core.text.money import amount
from meshnode.core.text.terminal_escaping import visible
from meshnode.errors import MeshError
from meshnode.programs.prompt_format import COMPACT

MAX_DEMO_CHARS = 400  # in the table; --json and the file have whole demos
_VARYING_WORD = re.compile(r"\S*\d\S*")  # such as a countdown or a request ID


@contextmanager
def round_view(program: str) -> Iterator[Callable[[dict[str, Any]], None]]:
    """Show progress on stderr: one updating line in a terminal, otherwise a few lines per phase."""
    from meshnode.optimization.demos.progress import RoundProgress, describe

    is_terminal = sys.stderr.isatty()
    before = ""
    shown_reasons = {""}

    def show(progress: dict[str, Any]) -> None:
        nonlocal before
        if "round" not in progress:  # a detached selection between two coordinators
            if progress.get("waiting"):
                print_once(f"{program}: {progress['waiting']}")
            return
        current = RoundProgress(**progress["round"])
        is_scoring = current.phase in ("commitments", "local") and current.candidates > 0
        quarter = 4 * current.scored // current.candidates if is_scoring else None
        stage = f"{current.phase} {bool(current.reason)} {quarter}"
        reason = _VARYING_WORD.sub("", current.reason)
        if is_terminal:
            sys.stderr.write(f"\r\x1b[K{visible(f'{program}: {describe(current)}')}")
        elif stage != before or reason not in shown_reasons:
            shown_reasons.add(reason)
            print_status(f"{program}: {describe(current)}")
        sys.stderr.flush()
        before = stage

    try:
        yield show
    finally:
        if is_terminal and before:
            sys.stderr.write("\n")


def report_selection(found: dict[str, Any], out: Path | None, *, as_json: bool) -> None:
    """Write the demos and their proof to `out`, and print the result. Raises MeshError if the search found nothing."""
    has_result = bool(found["demos"]) or _chose_no_demos(found)
    loadable = None
    try:
        if out is not None and found.get("kept_base"):
            write_base(found, out)
        elif out is not None and has_result:
            loadable = write_selection(found, out)
    finally:  # a file that cannot be written must not lose the result
        print_selection(found, as_json=as_json)
    print_warnings(found)
    absent = (found.get("spent") or {}).get("lacks")
    if absent:
        print_status(f"the spend may lack the last calls of {', '.join(absent)}, which could not be reached")
    if not has_result:
        raise MeshError("no demo was selected; give more examples, or raise --deadline")
    if found.get("kept_base"):
        if out is not None:
            print_status(f"{out} has the base, and therefore no proof")
        return
    if found["proof"] is None:
        from meshnode.optimization.demos.result import NOT_AGREED

        print_warning(NOT_AGREED.format(found["reason"]))  # a result that an earlier release stored does not list it
        if out is not None:
            print_status(f"{out} has the demos but no proof")
    if out is not None and (found.get("dspy_state") or found.get("prompt") == COMPACT):
        print_loading(out, loadable, found["dspy_state"], found.get("base", {}))


def print_selection(found: dict[str, Any], *, as_json: bool) -> None:
    """Print the report of a `Selection`, given as its JSON."""
    print_verdict = print_status if as_json else print_line
    tested = found.get("held_out")
    if found.get("kept_base"):
        print_verdict("The base is kept: the program scores clearly better as it was than with the selected demos.")
    elif _chose_no_demos(found):
        print_verdict("No demos were selected: in the search, the program did at least as well without them.")
    elif tested and tested["difference"] < 0 and not found.get("has_base"):
        doubt = " That may be chance." if tested["difference_interval"][1] >= 0 else ""
        print_verdict(
            f"The program scores better without demos: {tested['base_score']:.2f}, against {tested['score']:.2f} with "
            f"them, on {counted(tested['examples'], 'held-out example')}.{doubt}"
        )
    if as_json:
        print_json(found)
        return
    search_score = 100 * found["scores"][0] if found["scores"] and not found.get("sizes") else None
    scores = selection_score_pairs(found, len(found["demos"]), search_score)
    if not (tested or found.get("run")):  # a bare proof does not say whether it was measured
        del scores["improvement"]
    demos = None if found.get("kept_base") else len(found["demos"])
    prompt = None if found.get("kept_base") else found.get("prompt")
    sizes = partial(print_sizes, found.get("sizes", ()), demos, prompt)
    print_report(found, scores, sizes, {"demos": demos, "prompt": prompt, "decided": found["decided"]})


def print_vote(found: Mapping[str, Any]) -> None:
    """Print the demos of a `Selection`, given as its JSON, and who has proposed and signed them."""
    from meshnode.programs.dspy_state import for_display

    # Earlier releases name the inputs only in the traces of a DSPy program, whose steps have a predictor.
    steps = (step for trace in found["traces"] for step in trace if "predictor" in step)
    inputs = found.get("inputs") or [name for step in steps for name in step.get("inputs", ())]
    rows = [
        (_host_names(found, by), len(trace), _excerpt(for_display(demo, inputs)))
        for by, trace, demo in zip(found["proposers"], found["traces"], found["demos"], strict=False)
    ]
    if rows:
        print_gap()
        print_table(("by", "#steps", "demo"), rows)
    pairs = {
        "digest": found["digest"],
        "tolerance": describe_tolerance(found),
        "validators": found["proof"] and _host_names(found, found["proof"]["validators"]),
    }
    print_pairs({name: value for name, value in pairs.items() if value})


def selection_score_pairs(found: Mapping[str, Any], demos: int | None, search: float | None) -> dict[str, str]:
    """Return the held-out score, the gain and, if it is given, the score of the search, for `print_pairs`.

    found: the JSON of a `Selection`, or the summary of its run.
    """
    from meshnode.optimization.pipeline.report import held_out_pairs

    tested = found.get("held_out")
    has_base = found.get("has_base")
    pairs = held_out_pairs(tested, 1) if has_base else held_out_pairs(tested, 1, "{:.2f} without demos")
    if not tested:
        pairs["improvement"] = "not measured; a held-out score needs 40 examples, and a --test-share above 0, or --test"
    elif found.get("kept_base"):
        pairs["held-out score"] = (
            f"{tested['base_score']:.2f} for the base; the rejected demos: {pairs['held-out score']}"
        )
    elif demos == 0 and not has_base and found.get("prompt") != COMPACT:
        pairs["improvement"] = "none; this is the program without demos"
    return pairs | ({} if search is None else {"search score": f"{search:.2f}, which is optimistic"})


def print_sizes(sizes: Sequence[Mapping[str, Any]], chosen: int | None, prompt: str | None = None) -> None:
    """Print each `TriedSize`, given as its JSON, and mark the one with so many demos in this format."""
    format_columns = ["prompt"] if any(one.get("prompt") for one in sizes) else []
    rows = [
        (
            one["demos"],
            *(one[name] for name in format_columns),
            f"{one['score']:.2f}",
            one["examples"],
            "-" if one["prompt_tokens"] is None else f"{one['prompt_tokens']:,}",
            "-" if one["usd_per_1000"] is None else amount(one["usd_per_1000"]),
            _status_of(one, is_chosen=(one["demos"], one.get("prompt")) == (chosen, prompt)),
        )
        for one in sizes
    ]
    if rows:
        print_gap()
        columns = (
            "#demos",
            *format_columns,
            "#search score",
            "#examples",
            "#prompt tokens",
            "#USD per 1,000 calls",
            "",
        )
        print_table(columns, rows, title="sizes tried; the chosen one's search score is optimistic")
    if any(one["prompt_tokens"] is None for one in sizes):
        print_line("- is unknown: the runs came from a cache, failed, or reported no tokens")
    elif any(one["usd_per_1000"] is None for one in sizes):
        print_line("- is unknown: the model has no known price")


def describe_tolerance(found: Mapping[str, Any]) -> str:
    """Say how many lying nodes the scores of a `Selection`, given as its JSON, were checked against. "" if local."""
    if not (kind := found.get("fault_tolerance")):
        return ""
    most = (len(found["proof"]["validators"]) - 1) // 3
    tolerated = found.get("tolerated")
    if tolerated is None:  # earlier releases check against as many as the vote tolerates
        tolerated = 0 if kind == "crash-tolerant" else most
    checked = f"checked against {counted(tolerated, 'lying node')}" if tolerated else "not checked against lying nodes"
    text = f"{kind}; scores {checked}"
    return text if most else f"{text}, since tolerating one needs four nodes"


def _status_of(size: Mapping[str, Any], *, is_chosen: bool) -> str:
    notes = [f"{size['failed']} failed"] if size.get("failed") else []
    return ", ".join([*notes, "chosen"] if is_chosen else notes)


def _chose_no_demos(found: Mapping[str, Any]) -> bool:
    return not found["demos"] and any(one["demos"] == 0 for one in found.get("sizes", ()))


def _host_names(found: Mapping[str, Any], node_ids: Iterable[str]) -> str:
    return ", ".join(found.get("hosts", {}).get(one, one[:12]) for one in node_ids)


def _excerpt(demo: dict[str, Any]) -> str:
    text, half = json.dumps(demo, ensure_ascii=False), MAX_DEMO_CHARS // 2
    return text if len(text) <= MAX_DEMO_CHARS else f"{text[:half]} … {text[-half:]}"
