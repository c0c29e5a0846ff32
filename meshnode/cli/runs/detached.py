"""The --detach option of `eval`, `run` and `optimize`."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from meshnode.cli.common.output import failure_pairs, print_json, print_pairs, print_status
from meshnode.core.text.money import dollars
from meshnode.errors import AppError, MeshError

if TYPE_CHECKING:
    from meshnode.core.config.node import Config
    from meshnode.detached.shipment import Shipment

F = TypeVar("F", bound=Callable[..., Any])

UPLOAD_S = 3600.0  # the node responds only once it has all the data


def notify_option(command: F) -> F:
    """Add --notify."""
    what = "Post to this webhook when the detached run ends, pauses or has waited ten minutes."
    return click.option("--notify", metavar="URL", help=what)(command)


def detach_options(command: F) -> F:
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
    node: str | None,
    config: Config | None,
    as_json: bool,
    notify: str | None = None,
) -> list[str]:
    """Submit one run per variant, print their statuses and return their ids.

    variants: each is the first line of POST /detached-runs. With `config`, this process joins the mesh as a client
    instead of using a node's HTTP API.
    """
    from meshnode.cli.connection.http_client import post_lines
    from meshnode.cli.evaluate.execution import request_chunks
    from meshnode.evaluation.run_writer import user_at_host

    if config is not None and not config.seeds:
        config = _client_of_local_node(config)
    statuses: list[dict[str, Any]] = []
    scan = cache(_scan)  # once for all variants
    try:
        for variant in variants:
            options = {**variant, "by": user_at_host()} | ({} if notify is None else {"notify": notify})
            if config is None:
                chunks = request_chunks({"program": program, **options}, examples)
                [status] = post_lines(node, "/detached-runs", chunks, timeout_s=UPLOAD_S)
            else:
                status = _submit_as_client(program, examples, options, config, scan)
            statuses.append(status)
            if "warning" in status:
                print_status(f"warning: {status['warning']}")
            if not as_json:
                print_run_status(status, as_json=False)
                client = () if config is None else (config.seeds, config.key_file)
                command = ["meshnode", "runs", "wait", status["run"], *connection_flags(node, *client)]
                print_status(f"get the result with `{shlex.join(command)}`")
    finally:  # a rejected variant must not hide the runs that are already spending money
        if as_json and statuses:
            print_json({"runs": statuses} if len(variants) > 1 else statuses[0])
    return [status["run"] for status in statuses]


def print_run_status(status: Mapping[str, Any], *, as_json: bool) -> None:
    """Print one run's status."""
    if as_json:
        print_json(status)
        return
    copies, since = status["copies"], status.get("waiting_since")
    figures = {
        "best score" if status.get("kind") == "job" else "score": format_score(status),
        "failed": status.get("failed"),
        **failure_pairs(status),
        "spent": format_run_spend(status),
        "waiting": since and time.time() - since >= 60 and f"for {(time.time() - since) / 60:.0f} min",
    }
    print_pairs(
        {
            **{key: status[key] for key in ("run", "name", "status", "reason") if status[key]},
            "done": f"{status['done']} of {status['total']}" if status["total"] else status["done"],
            **{name: value for name, value in figures.items() if value},
            "coordinator": status["owner"],
            "copies": " and ".join(copies) if len(copies) > 1 else f"one copy, in the run store of {copies[0]}",
        }
    )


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
            dollars(spent or 0.0),
            f" (plus {dollars(unconfirmed)} unconfirmed)" if unconfirmed else "",
            f" of {dollars(budget)}" if budget else "",
        )
    )


def connection_flags(node: str | None, seeds: Sequence[str] = (), key_file: Path | None = None) -> list[str]:
    """Return the flags with which another command reaches the same mesh."""
    if not seeds:
        return [] if node is None else ["--node", node]
    return ["--seed", seeds[0], *([] if key_file is None else ["--mesh-key", str(key_file)])]


def _client_of_local_node(config: Config) -> Config:
    from meshnode.cli.connection.temporary_node import gossip_of, temporary_node_config

    try:
        seed = gossip_of(None)
    except MeshError:
        raise click.BadParameter("needs a running node; start one, or add --seed", param_hint="--detach") from None
    return temporary_node_config(config.app, (seed,), config.key_file)


def _scan(app: str) -> Shipment:
    from meshnode.cli.apps.deploy import describe_shipment, local_secrets
    from meshnode.detached.shipment import scan_shipment

    shipment = scan_shipment(app, Path(), local_secrets(None, dry_run=True))
    print_status(describe_shipment(shipment.project.files, shipment.left_out))
    return shipment


def _submit_as_client(
    program: str,
    examples: Iterable[Mapping[str, Any]],
    options: dict[str, Any],
    config: Config,
    scan: Callable[[str], Shipment],
) -> dict[str, Any]:
    """Submit a run. With an app, it brings the current folder if any host accepts that."""
    import asyncio

    import msgspec

    from meshnode.cli.connection.temporary_node import run_temporary_node
    from meshnode.core.logs import configure_logs
    from meshnode.core.runtime.event_loop import run
    from meshnode.detached.placement import can_run_code
    from meshnode.evaluation.request import KIND as EVALUATION
    from meshnode.optimization.history import KIND as OPTIMISATION
    from meshnode.programs.app import load_app

    app, load_error = config.app, None
    search = options.pop("optimize", None)
    options = {**(search or {}), **options}

    async def submit() -> dict[str, Any]:
        async with run_temporary_node(config) as node:
            hosts = [one for one in node.members() if one.state == "alive"]
            if app is not None and any(can_run_code(one, options.get("tags") or {}) for one in hosts):
                shipment, kind = await asyncio.to_thread(scan, app), EVALUATION if search is None else OPTIMISATION
                declared = None if node.app is None else node.app.time_limits.get(program)
                if declared is not None and options.get("task_timeout_s") is None:
                    options["task_timeout_s"] = declared.timeout_s
                handle = await node.detached.ship(shipment, kind, program, examples, options)
            else:
                if load_error is not None:
                    raise load_error
                if app is not None:
                    print_status("warning: no host has --accept-apps, so the run uses the nodes' app, not your files")
                start = node.detached.evaluate if search is None else node.detached.optimize
                handle = await start(program, examples, **options)
            return msgspec.structs.asdict(await handle.progress())

    configure_logs(config.log_level)
    if app is not None:
        try:
            load_app(app)  # the client registers the variables that it declares
        except AppError as error:  # its packages may be installed only on the hosts
            config, load_error = config.model_copy(update={"app": None}), error
    return run(submit())
