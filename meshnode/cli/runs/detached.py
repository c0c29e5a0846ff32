"""The --detach option of `eval`, `run` and `optimize`."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.common.output import failure_pairs, print_json, print_pairs, print_status
from meshnode.cli.common.warning_output import print_warning, print_warnings
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.text.money import dollars, dollars_spent, explain_unconfirmed, plus_unconfirmed

if TYPE_CHECKING:
    from meshnode.cli.evaluate.execution import ProgramClient


def notify_option[F: Callable[..., Any]](command: F) -> F:
    """Add --notify."""
    what = "Post to this webhook when the detached run ends, pauses or has waited ten minutes."
    return click.option("--notify", metavar="URL", help=what)(command)


def detach_options[F: Callable[..., Any]](command: F) -> F:
    """Add --detach, --name and --notify."""
    command = notify_option(command)
    command = click.option("--name", metavar="NAME", help="A name for the run, to use instead of its id.")(command)
    return click.option("--detach", is_flag=True, help="Submit the run to the mesh and return; see `runs wait`.")(
        command
    )


def check_detach(detach: bool, attached_only: Mapping[str, Any], notify: str | None = None) -> None:
    """Reject options that conflict with --detach, and --notify without it.

    attached_only: the options that need an attached run, by flag; None if not given.
    """
    if notify is not None and not detach:
        raise click.BadParameter("needs a detached run; add --detach", param_hint="--notify")
    for flag, value in attached_only.items():
        if detach and value is not None:
            advice = {
                "--out": "use `meshnode runs export` for rows, or `meshnode runs wait --out` for a state",
                "--junit": "give it to `meshnode runs wait`",
                "--fail-under": "give it to `meshnode runs wait`",
                "--resume": "use `meshnode runs resume`",
            }.get(flag, "leave it out")
            raise click.BadParameter(f"cannot be combined with --detach; {advice}", param_hint=flag)


def submit_detached(
    program: str,
    examples: Iterable[Mapping[str, Any]],
    variants: Sequence[dict[str, Any]],
    *,
    node: MeshConnection,
    client: ProgramClient,
    as_json: bool,
    notify: str | None = None,
) -> list[str]:
    """Submit one run per variant, print their statuses and return their ids.

    variants: each is the first line of POST /detached-runs.
    """
    from meshnode.evaluation.run_writer import user_at_host

    statuses: list[dict[str, Any]] = []
    try:
        for variant in variants:
            options = {**variant, "by": user_at_host()} | ({} if notify is None else {"notify": notify})
            status = client.submit(program, examples, options)
            statuses.append(status)
            print_warning(status.get("warning", ""))  # about the mesh
            print_warnings(status)
            if not as_json:
                print_run_status(status, as_json=False)
                command = ["meshnode", "runs", "wait", status["run"], *node.flags()]
                print_status(f"get the result with `{shlex.join(command)}`")
    finally:  # a rejected variant must not hide the runs that are already spending money
        if as_json and statuses:
            print_json({"runs": statuses} if len(variants) > 1 else statuses[0])
    return [status["run"] for status in statuses]


def print_run_status(status: Mapping[str, Any], *, as_json: bool) -> None:
    """Print one run's status and warnings."""
    print_warnings(status)
    if as_json:
        print_json(status)
        return
    if status["status"] == "done" and status.get("warnings"):
        status = {**status, "reason": ""}  # it repeats them
    since = status.get("waiting_since")
    figures = {
        "score": format_score(status),
        "failed": status.get("failed"),
        **failure_pairs(status),
        "spent": format_run_spend(status),
        "waiting": since and time.time() - since >= 60 and f"for {(time.time() - since) / 60:.0f} min",
    }
    print_pairs(
        {
            **{key: status[key] for key in ("run", "name", "status", "reason") if status[key]},
            "done": _format_done(status),
            **{name: value for name, value in figures.items() if value},
            "coordinator": status["owner"],
            "copies": _format_copies(status["copies"]),
        }
    )
    if status["status"] == "paused" and status.get("unconfirmed_usd"):
        print_status(explain_unconfirmed(status["unconfirmed_usd"]))
    if status.get("pause"):
        print_status(status["pause"]["advice"])


def progress_cells(status: Mapping[str, Any]) -> dict[str, object]:
    """Return a run's `done` and `total` for a table. Neither a percentage nor a job has a total."""
    if status.get("unit") == "percent":
        return {"done": f"{status['done']}%", "total": None}
    return {"done": status["done"], "total": status["total"] or None}


def _format_done(status: Mapping[str, Any]) -> str:
    return " of ".join(str(cell) for cell in progress_cells(status).values() if cell is not None)


def _format_copies(nodes: list[str]) -> str:
    if len(nodes) > 1:
        return " and ".join(nodes)
    return f"one copy, in the run store of {nodes[0]}; nodes that share it, as in a local cluster, can take over"


def format_score(status: Mapping[str, Any]) -> str | None:
    """Format a run's score so far, if it has one."""
    from meshnode.evaluation.options import NO_METRIC

    has_score = status["score"] is not None and (status["done"] or status["kind"] == "job")
    return f"{status['score']:.2f}" if has_score and status["metric"] != NO_METRIC else None


def format_run_spend(status: Mapping[str, Any]) -> str | None:
    """Format a run's reported and unconfirmed cost and its budget, if it has any."""
    spent, unconfirmed, budget = status["spent_usd"], status.get("unconfirmed_usd"), status["budget"]
    if not (spent or unconfirmed or budget):
        return None
    return "".join(
        (
            dollars_spent(spent, status.get("spend_lacks")),
            plus_unconfirmed(unconfirmed),
            f" of {dollars(budget)}" if budget else "",
        )
    )
