"""Shows the command that resumes an interrupted run."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import click

from meshnode.cli.common.output import print_status
from meshnode.cli.connection.http_client import get
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.budget_advice import advised_budget, budget_argument
from meshnode.core.legacy_errors import run_of
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import BudgetUsedUp, MeshError, Unreachable
from meshnode.recovery import Reason

if TYPE_CHECKING:
    from meshnode.storage.runs import Run


@contextmanager
def with_resume_hint(run: Callable[[], str | None]) -> Iterator[None]:
    """Add a resume hint if the block is interrupted. `run` returns the run id, or None if there is none yet."""
    try:
        yield
    except KeyboardInterrupt:
        if (run_id := run()) is not None:
            print_status(f"stopped; {resume_hint(run_id)}")
        raise
    except MeshError as error:
        if not isinstance(error, BudgetUsedUp | Unreachable) and error.reason != Reason.OUTAGE:
            raise
        run_id = run()
        budget_usd = _next_budget(run_id, error) if isinstance(error, BudgetUsedUp) else None
        if run_id is None and budget_usd is None:
            raise
        hint = resume_hint(run_id, budget_usd)
        raise type(error)(f"{error}{'' if str(error).endswith('?') else ';'} {hint}") from None


def print_continuation(run: Run, node: MeshConnection) -> None:
    """Print how to continue a stored run, if it is paused, stopped or interrupted."""
    from meshnode.storage import run_liveness

    status = run_liveness.run_status(run)
    if run.settings.get("detached"):
        if status == "paused":
            print_status(_pause_advice(run.run_id, node))
    elif status == "stopped" or run_liveness.resume_hint(run):
        source = run.settings.get("rescored_from")
        if source is None:
            print_status(f"to resume run {run.run_id}, {run_liveness.how_to_resume(run)}")
        else:
            print_status(f"to score all rows, repeat `meshnode runs rescore {source}`")


def _pause_advice(run_id: str, node: MeshConnection) -> str:
    with suppress(MeshError):  # the run may belong to another mesh on this machine
        pause = get(node, f"/detached-runs/{run_id}").get("pause")
        if pause:
            return str(pause["advice"])
    return f"to continue it, see `meshnode runs status {run_id}`"


def resume_command(arguments: Sequence[str], run: str, without: Collection[str] = ()) -> str:
    """Return the command line with `--resume` set to this run. without: further options to drop, with their values."""
    return shlex.join(["meshnode", *_without(arguments, {"--resume", *without}), "--resume", run])


def _without(arguments: Sequence[str], dropped: Collection[str]) -> list[str]:
    words = []
    skip = False
    for argument in arguments:
        if not skip and argument.partition("=")[0] not in dropped:
            words.append(hide_in_text(argument))  # such as the password in --runs
        skip = argument in dropped
    return words


def resume_hint(run: str | None, budget_usd: float | None = None) -> str:
    """Say how to resume a run of the present command, or to repeat it without one. budget_usd: replaces its budget."""
    context = click.get_current_context()
    more = f" --budget-usd {budget_argument(budget_usd)}" if budget_usd else ""
    option = _budget_option()
    budget = option.opts if option and budget_usd else []
    if run is None:
        return f"start again with: meshnode {shlex.join(_without(sys.argv[1:], budget))}{more}"
    if context.command.name == "eval" and any(len(context.params[name]) > 1 for name in ("models", "states")):
        return f"to resume it, repeat the command with only its own --model and --state, and --resume {run}{more}"
    return f"resume with: {resume_command(sys.argv[1:], run, ['--repeat', *budget])}{more}"


def _next_budget(run: str | None, error: BudgetUsedUp) -> float | None:
    """Return the budget to resume with, or None if the run's own has not stopped it."""
    if error.advised_budget_usd or run_of(error) != run:
        return error.advised_budget_usd
    option = _budget_option()
    given_usd = option and click.get_current_context().params.get(str(option.name))
    return advised_budget(given_usd) if given_usd else None


def _budget_option() -> click.Parameter | None:
    """Return the present command's --budget-usd."""
    return next((one for one in click.get_current_context().command.params if "--budget-usd" in one.opts), None)
