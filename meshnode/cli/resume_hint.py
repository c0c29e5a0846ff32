"""Shows the command that resumes an interrupted run."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from meshnode.cli.output import say
from meshnode.errors import BudgetUsedUp, Unreachable

_BUDGET = re.compile(r" --budget(?:-usd)?[ =]\S+")


@contextmanager
def telling_how_to_resume(run: Callable[[], str | None]) -> Iterator[None]:
    """Add a resume hint if the block is interrupted. `run` returns the run id, or None if there is none yet."""
    try:
        yield
    except KeyboardInterrupt:
        if (begun := run()) is not None:
            say(f"stopped; resume with: {resuming(sys.argv[1:], begun)}")
        raise
    except (BudgetUsedUp, Unreachable) as error:
        if (begun := run()) is None:
            raise
        line = resuming(sys.argv[1:], begun)
        if isinstance(error, BudgetUsedUp) and f"run {begun} " in str(error):
            # With the same budget, it would stop again immediately.
            line = f"{_BUDGET.sub('', line)} --budget MORE"
        told = f"{error}{'' if str(error).endswith('?') else ';'} resume with: {line}"
        raise type(error)(told) from None


def resuming(arguments: Sequence[str], run: str) -> str:
    """Return the command line with `--resume` set to this run."""
    kept, skip = ["meshnode"], False
    for argument in arguments:
        if not skip and argument != "--resume" and not argument.startswith("--resume="):
            kept.append(argument)
        skip = argument == "--resume"
    return shlex.join([*kept, "--resume", run])
