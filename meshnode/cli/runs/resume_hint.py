"""Shows the command that resumes an interrupted run."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager

import click

from meshnode.cli.common.output import print_status
from meshnode.core.legacy_errors import run_of
from meshnode.errors import BudgetUsedUp, Unreachable


@contextmanager
def with_resume_hint(run: Callable[[], str | None]) -> Iterator[None]:
    """Add a resume hint if the block is interrupted. `run` returns the run id, or None if there is none yet."""
    try:
        yield
    except KeyboardInterrupt:
        if (run_id := run()) is not None:
            print_status(f"stopped; {_hint(run_id, needs_budget=False)}")
        raise
    except (BudgetUsedUp, Unreachable) as error:
        if (run_id := run()) is None:
            raise
        hint = _hint(run_id, needs_budget=isinstance(error, BudgetUsedUp) and run_of(error) == run_id)
        raise type(error)(f"{error}{'' if str(error).endswith('?') else ';'} {hint}") from None


def resume_command(arguments: Sequence[str], run: str, without: Collection[str] = ()) -> str:
    """Return the command line with `--resume` set to this run. without: further options to drop, with their values."""
    words, skip, dropped = ["meshnode"], False, {"--resume", *without}
    for argument in arguments:
        if not skip and argument.partition("=")[0] not in dropped:
            words.append(argument)
        skip = argument in dropped
    return shlex.join([*words, "--resume", run])


def _hint(run: str, *, needs_budget: bool) -> str:
    """needs_budget: with the same budget, the run would stop again immediately."""
    context, more = click.get_current_context(), " --budget-usd MORE" if needs_budget else ""
    if context.command.name == "eval" and any(len(context.params[name]) > 1 for name in ("models", "states")):
        return f"to resume it, repeat the command with only its own --model and --state, and --resume {run}{more}"
    # In `optimize`, --budget is not a spelling of --budget-usd.
    budget = next((one.opts for one in context.command.params if needs_budget and "--budget-usd" in one.opts), [])
    return f"resume with: {resume_command(sys.argv[1:], run, ['--repeat', *budget])}{more}"
