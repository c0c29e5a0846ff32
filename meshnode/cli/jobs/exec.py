"""exec: run any command where it is, with a budget, recording and replay."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.cluster.stand_in import IMITATED, prepare_for_stand_in
from meshnode.cli.common.options import budget_option, price_option
from meshnode.cli.common.output import print_status
from meshnode.cli.common.warning_output import print_warning
from meshnode.cli.connection.flags import mesh_options, no_mesh_option
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.jobs.continuation import RepeatableCommand, command_line, continuation
from meshnode.cli.jobs.reuse import print_reuse
from meshnode.core.run_warnings import listen_for_warnings
from meshnode.core.text.counts import counted
from meshnode.core.text.money import dollars, dollars_spent, explain_unconfirmed, plus_unconfirmed
from meshnode.errors import AppError, JoinError, MeshError, NoLeader, Unreachable

if TYPE_CHECKING:
    from meshnode.evaluation.results import Spent
    from meshnode.jobs.reader import JobResult
    from meshnode.jobs.reuse import Reuse
    from meshnode.node import Node

_LEAD = "meshnode: "
_REPEATED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE)  # the others may dump core


@click.command("exec", cls=RepeatableCommand, context_settings={"allow_interspersed_args": False})
@click.argument("words", nargs=-1, required=True, type=click.UNPROCESSED, metavar="-- COMMAND [ARGS]...")
@budget_option(description="Stop the command before its new model requests cost more than this.")
@click.option(
    "--reuse", metavar="RUN", help="Replay this run's responses for free; `last` is your newest job or `exec`."
)
@click.option("--name", metavar="NAME", help="A name for the run, to use instead of its id.")
@price_option
@click.option(
    "--direct", metavar="SERVER", multiple=True, help="Leave requests to this server or route out of budget and replay."
)
@click.option("--exact-replay", is_flag=True, help="Replay only if a request's random ids match too.")
@click.option("--economy", is_flag=True, help="Pay less and wait longer: use flex tiers and prompt caches.")
@click.option(
    "--proxy/--no-proxy",
    default=None,
    help="Also see programs that are not Python, through a local HTTPS proxy; --reuse inherits this.",
)
@no_mesh_option()
@mesh_options
def exec_command(words: tuple[str, ...], proxy: bool | None, node: MeshConnection, **options: Any) -> None:
    """Run any command here, with a budget and replay.

    It keeps its folder, variables, keys, terminal and exit code. Its model responses are recorded, and --reuse gets
    them back for free. No node is needed; if this machine has a mesh, its models and limits apply.
    """
    with _quick_imports():
        import meshnode.storage.sql_copies  # noqa: F401 - the node would import it a moment later
        from meshnode.cli.connection.temporary_node import run_on_temporary_node
        from meshnode.evaluation.spending import spent_on
        from meshnode.jobs.local_command import LocalCommand
        from meshnode.jobs.replay.same_servers import own_base

    config = node.optional_mesh_config(use_local_nodes=True)
    if not own_base(IMITATED.wildcard, os.environ):  # a server that the shell names gets its requests itself
        prepare_for_stand_in(config.seeds, partial(print_warning, lead=_LEAD))
    command, budget_usd = LocalCommand(words), options["budget_usd"]
    line_with_proxy = command_line(proxy=True)

    def on_reuse(reuse: Reuse) -> None:
        nonlocal budget_usd
        budget_usd = budget_usd or reuse.budget_usd
        print_reuse(reuse, _LEAD)

    async def execute(temporary: Node) -> tuple[JobResult, Spent | None, MeshError | None]:
        with listen_for_warnings(partial(print_warning, lead=_LEAD)):
            job, error = await temporary.jobs.run_in_place(
                command, options, _say, on_reuse=on_reuse, uses_proxy=proxy, line_with_proxy=line_with_proxy
            )
        if error is not None and not command.has_started:
            raise error
        return await job.result(), await spent_on(temporary.mesh, job.run_id), error

    try:
        result, spent, error = run_on_temporary_node(config, execute)
    except (JoinError, NoLeader, Unreachable) as problem:
        if command.has_started or not config.seeds:
            raise
        raise MeshError(f"{problem}; to run the command without the mesh and its limits, add --no-mesh") from None
    _report(result, spent, budget_usd, has_bypassed_gateway=command.has_bypassed_gateway)
    if command.ending is None:
        if spent and spent.unconfirmed_usd:
            _say(explain_unconfirmed(spent.unconfirmed_usd))
        _say(f"error: the command was stopped: {error}")
    elif error and (not isinstance(error, AppError) or result.totals.failed or command.ending.code in (126, 127)):
        _say(f"error: {error}")  # any other is only the command's own exit code
    has_responses = bool(result.replay.recorded or result.replay.requested)
    if command.ending is None or (command.is_interrupted and (command.ending.code or command.signal) and has_responses):
        introduction, line = continuation(
            result.run, error, has_responses=has_responses, needs_option=result.needs_option
        )
        _say(f"{introduction}:\n{line}")
    if command.signal in _REPEATED_SIGNALS:  # so that a calling shell reacts as it would without meshnode
        signal.signal(command.signal, signal.SIG_DFL)
        os.kill(os.getpid(), command.signal)
    click.get_current_context().exit(1 if command.ending is None else command.ending.code)


@contextmanager
def _quick_imports() -> Iterator[None]:
    """Spare the garbage collector the objects of modules, which all stay. It takes a fifth of their import time."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def _say(message: str) -> None:
    for line in f"{_LEAD}{message}".split("\n"):
        print_status(line)


def _report(result: JobResult, spent: Spent | None, budget_usd: float | None, *, has_bypassed_gateway: bool) -> None:
    replay = result.replay
    for warning in (*result.warnings, replay.difference.partition("\n")[0]):
        print_warning(warning, _LEAD)
    for line in replay.difference.split("\n")[1:]:
        _say(line)
    replayed = f", {replay.replayed:,} of {replay.recorded:,} replayed" if replay.recorded else ""
    masked = f" ({replay.masked:,} with another id)" if replay.masked else ""
    cost = dollars_spent(spent.usd, spent.lacks) + plus_unconfirmed(spent.unconfirmed_usd) if spent else dollars(0.0)
    limit = "with no budget" if budget_usd is None else f"of {dollars(budget_usd)}"
    responses = counted(replay.requested, "new response") + replayed + masked
    has_requests = replay.requested or replay.replayed or replay.failed or has_bypassed_gateway
    if replay.recorded and not has_requests and result.exit_code == 0:
        recorded = counted(replay.recorded, "recorded response")
        responses = f"saw no model request (the command may have used its own cache); kept {recorded}"
    uncounted = ", not counting requests that bypassed the gateway" if has_bypassed_gateway else ""
    _say(f"run {result.run}: {responses}; spent {cost} {limit}{uncounted}")
