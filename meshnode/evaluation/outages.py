"""Separates infrastructure failures from program errors, and schedules their retries. No I/O and no clock."""

from __future__ import annotations

import re
from dataclasses import dataclass

from meshnode.core.backoff import backoff_delay
from meshnode.programs.tasks.result import TaskError
from meshnode.recovery import Category, category_of_name

FIRST_DELAY_S = 0.5
MAX_DELAY_S = 5.0
MAX_ISOLATED_FAILURES = 5
MAX_AMBIGUOUS = 3  # up to this many failing examples may be at fault themselves, rather than the server
AMBIGUOUS_WAIT_S = 900.0

_INFRASTRUCTURE = frozenset(
    {Category.ACCESS, Category.UNREACHED, Category.STOPPING, Category.BUSY, Category.FAILED, Category.LOCKED}
)
_MODEL_ENDPOINT = re.compile(r"the model server|[^\s/:]+/\S+: ")
_RETRY_TIMES = re.compile(r"; (?:tried for|it is asked again in) .*")


def is_infrastructure_failure(error: TaskError | None) -> bool:
    """Whether an error comes from a server or the network, and so says nothing about the program's quality."""
    if error is None:
        return False
    if error.type == "MeshTimeout" and not error.traceback and not error.code:
        return False  # the example's own timeout: the program may be stuck
    if error.type == "RemoteError" and not error.code:  # earlier releases record no code
        return _MODEL_ENDPOINT.match(error.message) is not None
    return "no node offers a model" in error.message or category_of_name(error.code or error.type) in _INFRASTRUCTURE


@dataclass(slots=True)
class _Failing:
    since: float
    isolated_failures: int = 0


class OutageRetries:
    """Holds examples that failed for an infrastructure reason until they should run again.

    Examples start in index order. It is an outage if at least half of the failing ones started after the newest
    success; they then take turns to probe, without limit. Otherwise the server works for others, and an example gets
    `MAX_ISOLATED_FAILURES` attempts, so that an input which crashes the server cannot block the run.
    """

    def __init__(self) -> None:
        self._failing: dict[int, _Failing] = {}  # including those being retried
        self._retry_at: dict[int, float] = {}  # the longest waiting first
        self._newest_success = -1
        self._probe_at = 0.0
        self._probe_delay_s = 0.0
        self._has_recovered = False
        self._cause = ""
        self.retries = 0

    @property
    def reason(self) -> str | None:
        """The wait reason for progress reports."""
        return f"waiting out an outage: {self._cause}" if self._failing else None

    def defer(self, index: int, error: TaskError | None, now: float) -> bool:
        """Record an example's outcome. Return True if it will run again, and False if the outcome is final."""
        if error is None or not is_infrastructure_failure(error):
            if self._failing.pop(index, None) is not None:
                self._has_recovered, self._probe_delay_s = True, 0.0
            if error is None:
                self._newest_success = max(self._newest_success, index)
            return False
        failing = self._failing.setdefault(index, _Failing(now))
        is_ambiguous = self._newest_success >= 0 and len(self._failing) <= MAX_AMBIGUOUS
        if not self._is_outage() or (is_ambiguous and now - failing.since > AMBIGUOUS_WAIT_S):
            failing.isolated_failures += 1
        if failing.isolated_failures >= MAX_ISOLATED_FAILURES:
            del self._failing[index]
            return False
        self._has_recovered = False
        self._cause = f"{error.type}: {_RETRY_TIMES.sub('', ' '.join(error.message.split()))[:200]}"
        self._retry_at[index] = now + backoff_delay(FIRST_DELAY_S, MAX_DELAY_S, doublings=failing.isolated_failures)
        return True

    def take_due(self, now: float) -> list[int]:
        """Remove and return the examples to run again now."""
        due = [index for index, at in self._retry_at.items() if at <= now]
        if due and not self._has_recovered and self._is_outage():
            if now < self._probe_at:
                return []
            self._probe_delay_s = backoff_delay(self._probe_delay_s, MAX_DELAY_S, minimum=FIRST_DELAY_S)
            self._probe_at = now + self._probe_delay_s
            del due[1:]
        for index in due:
            del self._retry_at[index]
        self.retries += len(due)
        return sorted(due)

    def _is_outage(self) -> bool:
        return 2 * sum(index > self._newest_success for index in self._failing) >= len(self._failing)
