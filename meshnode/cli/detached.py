"""The --detach option of `eval`, `run` and `optimize`."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from meshnode.cli.output import print_json, print_pairs, print_status

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

F = TypeVar("F", bound=Callable[..., Any])

UPLOAD_S = 3600.0  # the node responds only once it has all the data


def detach_options(command: F) -> F:
    """Add --detach and --name."""
    command = click.option("--name", metavar="NAME", help="A name for the run, to use instead of its id.")(command)
    return click.option("--detach", is_flag=True, help="Submit the run to the mesh and return; see `runs wait`.")(
        command
    )


def check_detach(detach: bool, attached_only: Mapping[str, Any]) -> None:
    """Reject options that conflict with --detach.

    attached_only: the options that need an attached run, by flag; None if not given.
    """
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
) -> list[str]:
    """Submit one run per variant, print their statuses and return their ids.

    variants: each is the first line of POST /detached-runs. With `config`, this process joins the mesh as a client
    instead of using a node's HTTP API.
    """
    from meshnode.cli.eval_run import request_chunks
    from meshnode.cli.http_client import post_lines
    from meshnode.evaluation.journal import user_at_host

    if config is not None and not config.seeds:
        raise click.BadParameter("needs a running node; leave out --app, or add --seed", param_hint="--detach")
    statuses: list[dict[str, Any]] = []
    try:
        for variant in variants:
            options = {**variant, "by": user_at_host()}
            if config is None:
                chunks = request_chunks({"program": program, **options}, examples)
                [status] = post_lines(node, "/detached-runs", chunks, timeout_s=UPLOAD_S)
            else:
                status = _submit_as_client(program, examples, options, config)
            statuses.append(status)
            if "warning" in status:
                print_status(f"warning: {status['warning']}")
            if not as_json:
                print_run_status(status, as_json=False)
                command = ["meshnode", "runs", "wait", status["run"], *_connection_flags(node, config)]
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
    copies = status["copies"]
    print_pairs(
        {
            **{key: status[key] for key in ("run", "name", "status", "reason") if status[key]},
            "done": f"{status['done']} of {status['total']}",
            "coordinator": status["owner"],
            "copies": " and ".join(copies) if len(copies) > 1 else f"one copy, in the run store of {copies[0]}",
        }
    )


def _connection_flags(node: str | None, config: Config | None) -> list[str]:
    """Return the flags with which another command reaches the same mesh."""
    if config is None:
        return [] if node is None else ["--node", node]
    key = [] if config.key_file is None else ["--mesh-key", str(config.key_file)]
    return ["--seed", config.seeds[0], *key]


def _submit_as_client(
    program: str, examples: Iterable[Mapping[str, Any]], options: dict[str, Any], config: Config
) -> dict[str, Any]:
    import msgspec

    from meshnode.cli.temporary_node import run_temporary_node
    from meshnode.core.logs import configure_logs
    from meshnode.core.runtime.event_loop import run

    async def submit() -> dict[str, Any]:
        search = options.pop("optimize", None)
        async with run_temporary_node(config) as node:
            start = node.detached.evaluate if search is None else node.detached.optimize
            handle = await start(program, examples, **{**(search or {}), **options})
            return msgspec.structs.asdict(await handle.progress())

    configure_logs(config.log_level)
    return run(submit())
