"""The context of the run that the current code works for, and the name under which a task is paid for.

A payer is the id of a run. For a run with its own budget inside a job it is JOB/RUN, and both budgets apply.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol, TypeAlias

from meshnode.programs.tasks.run_code import RunCode

_NESTED = re.compile(r"(\d{8}-\d{6}-[0-9a-f]{6}|sweep-[0-9a-f]{10}\.\d+)/(.+)")  # an API key's label may have a "/" too


#: (key, JSON value) -> the value that the enclosing job got first for this key, so that a replay gets it too. Repeated
#: keys are numbered. The value None stands for the dollars left of the job's budget. Returns None if there is no
#: budget, or if the job replays responses from a release that sized no search.
JobSizes: TypeAlias = Callable[[bytes, Any], Awaitable[Any]]
#: For this key, `JobSizes` returns the search version that the job started with, or else the given value.
SEARCH_VERSION_KEY = b"search version"


class EnclosingJob(Protocol):
    """The job whose script has started a run. A round depends on its validators, so a replay needs its decision."""

    async def exchange(self, identity: bytes, decision: bytes | None = None) -> bytes | None:
        """Return the stored decision of an equal demo selection, or else store this one."""

    def report(self, score: float, examples: int) -> None:
        """Record the result of a held-out test."""


class StopRequests(Protocol):
    """See `meshnode.evaluation.wind_down`."""

    run_id: str

    async def on_request(self, finish: Callable[[], Awaitable[None]]) -> None:
        """Await `finish` once a stop is requested."""


class RunContext(NamedTuple):
    """The properties of a run that its engine is not given as options.

    payer: pays for the model requests of a metric in this process, and for a demo selection that it starts.
    job, job_sizes: set inside a job.
    code, budget_usd, wind_down: set by the owner of a detached run, which applies the budget.
    """

    payer: str = ""
    job: EnclosingJob | None = None
    job_sizes: JobSizes | None = None
    code: RunCode | None = None
    budget_usd: float | None = None
    is_budget_unchecked: bool = False  # the run got it after its submission
    wind_down: StopRequests | None = None
    app_metrics: Collection[str] = ()  # the names of those of this node's app, which override built-in ones


_OUTSIDE_A_RUN = RunContext()
_current: ContextVar[RunContext] = ContextVar("run context", default=_OUTSIDE_A_RUN)
current_run = _current.get


@contextmanager
def run_context(**changes: Any) -> Iterator[None]:
    """Change fields of the context for this block, and for the tasks that it starts."""
    token = _current.set(_current.get()._replace(**changes))
    try:
        yield
    finally:
        _current.reset(token)


def split_payer(payer: str) -> tuple[str, str]:
    """Return the run that a payer's spending is recorded under, and the inner run or ""."""
    nested = _NESTED.fullmatch(payer) if "/" in payer else None
    return (payer, "") if nested is None else (nested[1], nested[2])
