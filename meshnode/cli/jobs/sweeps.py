"""Prints and waits for a sweep."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from meshnode.cli.common.output import brief, print_json, print_pairs, print_status, print_table
from meshnode.cli.common.warning_output import mark_as_shown, print_once, print_warnings
from meshnode.cli.connection.http_client import UPLOAD_S, get
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.jobs.output import get_with_retries, save_results
from meshnode.cli.runs.detached import format_run_spend
from meshnode.core.run_warnings import MAX_WARNINGS
from meshnode.core.text.counts import counted
from meshnode.core.text.money import dollars, explain_unconfirmed
from meshnode.errors import MeshError

MAX_REASONS = 10


def get_sweep(sweep: str, node: MeshConnection) -> Any:
    """Return a sweep's table."""
    return get(node, f"/sweeps/{sweep}", timeout_s=UPLOAD_S)


def print_sweep(table: dict[str, Any], *, as_json: bool, with_advice: bool = True) -> None:
    """Print a sweep's table, and why members have failed, paused or are in doubt."""
    print_member_warnings(table)
    if as_json:
        print_json(table)
        return
    pairs = {"sweep": table["run"], **{name: table.get(name) for name in ("name", "status", "reason")}}
    pairs["spent"] = format_run_spend(table)
    print_pairs({name: value for name, value in pairs.items() if value})
    rows = [
        (
            *(brief(one["values"].get(name, "?")) for name in table["names"]),
            one["status"],
            "-" if one["score"] is None else format_figure(one["score"]),
            one["score_from"],
            "-" if one["cost_usd"] is None else dollars(one["cost_usd"]),
            f"{one['seconds']:.1f} s",
            one["run"],
        )
        for one in table["members"]
    ]
    if rows:
        print_table((*table["names"], "status", "#score", "score from", "#cost", "#time", "run"), rows)
    if any(one["status"] == "done" and one["score"] is None and not one["reason"] for one in table["members"]):
        print_status("a job that does not end with its own evaluation has no score; --score FILE:FIELD supplies one")
    runs: dict[str, list[str]] = {}
    for one in table["members"]:
        if one["status"] == "done" and one.get("warnings"):
            continue  # its reason repeats them
        if one["reason"] and (one["seconds"] or one["status"] not in ("queued", "running")):
            runs.setdefault(one["reason"], []).append(one["run"])
    for reason, affected in list(runs.items())[:MAX_REASONS]:
        print_status(f"{_name_runs(affected)}: {reason}")
    if with_advice and table.get("pause"):
        print_status(table["pause"]["advice"])


def print_member_warnings(table: dict[str, Any]) -> None:
    """Print each warning of a sweep's members once, with the members that have it."""
    runs: dict[str, list[str]] = {}
    for one in table["members"]:
        for warning in one.get("warnings", ()):
            runs.setdefault(warning, []).append(one["run"])
    new = [warning for warning in runs if mark_as_shown(warning)]
    for warning in new[:MAX_WARNINGS]:
        print_status(f"warning: {_name_runs(runs[warning])}: {warning}")
    if len(new) > MAX_WARNINGS:
        print_status(f"--json lists {counted(len(new) - MAX_WARNINGS, 'more warning')}")


def _name_runs(runs: list[str]) -> str:
    return runs[0] if len(runs) == 1 else f"{runs[0]} and {len(runs) - 1} more"


def format_figure(score: float) -> str:
    """Format a score with two decimals, or with four significant digits if it is a fraction that needs them."""
    return f"{score:.4g}" if abs(score) < 1 and round(score, 2) != score else f"{score:.2f}"


def wait_for_sweep(sweep: str, node: MeshConnection, out: Path | None, *, as_json: bool) -> None:
    """Wait until no member is active, save the files and print the table. Exit with 1 unless all are done."""
    while not (counts := get_with_retries(node, f"/sweeps/{sweep}/wait"))["ended"]:
        ended = f"{counts['members'] - counts['active']} of {counted(counts['members'], 'job')} ended"
        print_once("; ".join(filter(None, (ended, counts["reason"]))))
    print_sweep(table := get_sweep(sweep, node), as_json=as_json, with_advice=False)
    is_saved = out is None or _save(table, node, out)
    missing = table["missing"]
    if left := missing + sum(one["status"] != "done" for one in table["members"]):
        advice = f"`meshnode logs RUN` has a job's output, and `meshnode submit --reuse {sweep} …` keeps the responses"
        outcome = "did not succeed"
        if table["status"] == "paused" and not missing:
            outcome = "are not done"
            advice = table["pause"]["advice"]
        if table.get("unconfirmed_usd"):
            print_status(explain_unconfirmed(table["unconfirmed_usd"]))
        print_status(f"error: {left} of {counted(len(table['members']) + missing, 'job')} {outcome}; {advice}")
    if left or not is_saved:
        click.get_current_context().exit(1)


def _save(table: dict[str, Any], node: MeshConnection, out: Path) -> bool:
    """Save what can be read, and return whether that was everything."""
    import msgspec

    from meshnode.jobs.result_list import UnstoredFiles
    from meshnode.jobs.sweeps.table import SweepStatus

    status, is_complete = msgspec.convert(table, SweepStatus), True
    print_status(f"the table is in {status.save(out)}, beside a folder for each job that has files")
    for run, folder in status.folders().items():
        try:
            save_results(result := get(node, f"/jobs/{run}"), node, out / folder)
            for unstored in result["unstored"]:
                print_warnings({"warning": UnstoredFiles(**unstored).describe()}, run)
        except MeshError as error:
            print_status(f"error: cannot save the files of {run}: {error}")
            is_complete = False
    return is_complete
