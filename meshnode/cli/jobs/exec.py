"""exec: run any command where it is, with a budget, recording and replay."""

from __future__ import annotations

import gc
import os
import shlex
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.common.options import budget_option, price_option
from meshnode.cli.common.output import print_status
from meshnode.cli.connection.flags import mesh_options, no_mesh_option
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.text.money import dollars, explain_unconfirmed, plus_unconfirmed
from meshnode.errors import AppError, BudgetUsedUp, JoinError, MeshError, NoLeader, Unreachable

if TYPE_CHECKING:
    from meshnode.evaluation.results import Spent
    from meshnode.jobs.reader import JobResult
    from meshnode.node import Node

_REPEATED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE)  # the others may dump core
_UNSEEN = (
    "no model request was seen, so any that the command sent had no budget and was not recorded; a program that is "
    "not Python is seen only if it takes its server from an exported variable, so export the URL that it uses, "
    "as in OPENAI_BASE_URL=https://api.openai.com/v1"
)


@click.command("exec", context_settings={"allow_interspersed_args": False})
@click.argument("words", nargs=-1, required=True, type=click.UNPROCESSED, metavar="-- COMMAND [ARGS]...")
@budget_option(description="Stop the command before its new model requests cost more than this.")
@click.option("--reuse", metavar="RUN", help="Replay this run's responses for free; `last` is this folder's latest.")
@click.option("--name", metavar="NAME", help="A name for the run, to use instead of its id.")
@price_option
@click.option(
    "--direct", metavar="SERVER", multiple=True, help="Leave requests to this server or route out of budget and replay."
)
@click.option("--exact-replay", is_flag=True, help="Replay only if a request's times and random ids match too.")
@click.option("--economy", is_flag=True, help="Pay less and wait longer: use flex tiers and prompt caches.")
@no_mesh_option()
@mesh_options
def exec_command(words: tuple[str, ...], node: MeshConnection, **options: Any) -> None:
    """Run any command here, with a budget and replay.

    It keeps its folder, variables, keys, terminal and exit code. Its model responses are recorded, and --reuse gets
    them back for free. No node is needed; if this machine has a mesh, its models and limits apply.
    """
    with _quick_imports():
        import meshnode.storage.sql_copies  # noqa: F401 - the node would import it a moment later
        from consensus.machines.ledger import NANO
        from meshnode.cli.connection.temporary_node import run_on_temporary_node
        from meshnode.evaluation.spending import spent_on
        from meshnode.jobs.local_command import LocalCommand
        from meshnode.models.limits.budget_refusals import take_refusals

    command = LocalCommand(words)

    async def execute(temporary: Node) -> tuple[JobResult, Spent | None, MeshError | None, float]:
        job, error = await temporary.jobs.run_in_place(command, options, _say)
        if error is not None and not command.has_started:
            raise error
        is_own_budget = isinstance(error, BudgetUsedUp) and error.run_id == job.run_id
        refusals = await take_refusals(temporary.mesh, job.run_id) if is_own_budget else ()
        needed_usd = max((one.need / NANO for one in refusals), default=0.0)
        return await job.result(), await spent_on(temporary.mesh, job.run_id), error, needed_usd

    config = node.optional_mesh_config(use_local_nodes=True)
    try:
        result, spent, error, needed_usd = run_on_temporary_node(config, execute, log_format="text")
    except (JoinError, NoLeader, Unreachable) as problem:
        if command.has_started or not config.seeds:
            raise
        raise MeshError(f"{problem}; to run the command without the mesh and its limits, add --no-mesh") from None
    _report(result, spent, options["budget_usd"])
    if command.ending is None:
        if spent and spent.unconfirmed_usd:
            _say(explain_unconfirmed(spent.unconfirmed_usd))
        _say(f"error: the command was stopped: {error}")
        _print_continuation(result, needed_usd, words, options, node)
    elif error and (not isinstance(error, AppError) or result.totals.failed or command.ending.code in (126, 127)):
        _say(f"error: {error}")  # any other is only the command's own exit code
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


def _say(line: str) -> None:
    print_status(f"meshnode: {line}")


def _report(result: JobResult, spent: Spent | None, budget_usd: float | None) -> None:
    replay, totals = result.replay, result.totals
    for line in filter(None, (result.warning, *replay.difference.split("\n")[:1])):
        _say(f"warning: {line}")
    for line in replay.difference.split("\n")[1:]:
        _say(line)
    if (
        budget_usd is not None
        and result.exit_code is not None
        and not (replay.requested + replay.replayed + totals.failed)
    ):
        _say(f"warning: {_UNSEEN}")
    if totals.failed and totals.succeeded:
        sent = totals.failed + totals.succeeded
        _say(f"warning: {totals.failed:,} of {sent:,} model requests failed; the first: {totals.first_error}")
    replayed = f", {replay.replayed:,} of {replay.recorded:,} replayed" if replay.recorded else ""
    masked = f" ({replay.masked:,} with another time or id)" if replay.masked else ""
    cost = dollars(spent.usd) + plus_unconfirmed(spent.unconfirmed_usd) if spent else dollars(0.0)
    limit = "with no budget" if budget_usd is None else f"of {dollars(budget_usd)}"
    new = f"{replay.requested:,} new response{'s' * (replay.requested != 1)}"
    _say(f"run {result.run}: {new}{replayed}{masked}; spent {cost} {limit}")


def _print_continuation(
    result: JobResult, needed_usd: float, words: Sequence[str], options: dict[str, Any], node: MeshConnection
) -> None:
    """Print the command that continues a run. Its --reuse keeps the prices. needed_usd: for its next request."""
    budget, how = options["budget_usd"], "with the same budget for new requests"
    if budget is not None and needed_usd > budget:
        budget, how = float(f"{2 * needed_usd:.1g}"), "with a larger budget, because the next request needs it"
    elif result.needs_option:
        how = "once you add the option that the error names"
    flags = [] if budget is None else ["--budget-usd", f"{budget:.9f}".rstrip("0").rstrip(".")]
    flags += [word for server in options["direct"] for word in ("--direct", server)]
    flags += ["--name", options["name"]] if options["name"] else []
    switches = {"--exact-replay": options["exact_replay"], "--economy": options["economy"], "--no-mesh": node.no_mesh}
    flags += ["--reuse", result.run, *(flag for flag, is_set in switches.items() if is_set), *node.flags()]
    _say(f"this replays its responses for free, and continues{'' if budget is None else f' {how}'}:")
    print_status(shlex.join(["meshnode", "exec", *flags, "--", *words]))
