"""Tells who breaks a run off, or loses its node, what to type to go on with it."""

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
    """Around a run that is kept; `run` gives its id, None while there is none."""
    try:
        yield
    except KeyboardInterrupt:
        if (begun := run()) is not None:
            say(f"stopped; go on with: {resuming(sys.argv[1:], begun)}")
        raise
    except (BudgetUsedUp, Unreachable) as error:
        if (begun := run()) is None:
            raise
        line = resuming(sys.argv[1:], begun)
        if isinstance(error, BudgetUsedUp) and f"run {begun} " in str(error):
            # With the same budget it would end where it did now.
            line = f"{_BUDGET.sub('', line)} --budget MORE"
        told = f"{error}{'' if str(error).endswith('?') else ';'} go on with: {line}"
        raise type(error)(told) from None


def resuming(arguments: Sequence[str], run: str) -> str:
    """The command with these arguments, made to go on with a run."""
    kept, skip = ["meshnode"], False
    for argument in arguments:
        if not skip and argument != "--resume" and not argument.startswith("--resume="):
            kept.append(argument)
        skip = argument == "--resume"
    return shlex.join([*kept, "--resume", run])
