"""Shows the command that resumes an interrupted run."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from meshnode.cli.common.output import print_status
from meshnode.core.legacy_errors import run_of
from meshnode.errors import BudgetUsedUp, Unreachable

_BUDGET = re.compile(r" --budget(?:-usd)?[ =]\S+")


@contextmanager
def with_resume_hint(run: Callable[[], str | None]) -> Iterator[None]:
    """Add a resume hint if the block is interrupted. `run` returns the run id, or None if there is none yet."""
    try:
        yield
    except KeyboardInterrupt:
        if (run_id := run()) is not None:
            print_status(f"stopped; resume with: {resume_command(sys.argv[1:], run_id)}")
        raise
    except (BudgetUsedUp, Unreachable) as error:
        if (run_id := run()) is None:
            raise
        line = resume_command(sys.argv[1:], run_id)
        if isinstance(error, BudgetUsedUp) and run_of(error) == run_id:
            # With the same budget, it would stop again immediately.
            line = f"{_BUDGET.sub('', line)} --budget MORE"
        message = f"{error}{'' if str(error).endswith('?') else ';'} resume with: {line}"
        raise type(error)(message) from None


def resume_command(arguments: Sequence[str], run: str) -> str:
    """Return the command line with `--resume` set to this run."""
    words, skip = ["meshnode"], False
    for argument in arguments:
        if not skip and argument != "--resume" and not argument.startswith("--resume="):
            words.append(argument)
        skip = argument == "--resume"
    return shlex.join([*words, "--resume", run])
