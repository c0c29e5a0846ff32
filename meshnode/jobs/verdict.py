"""Adds up a job's attempts, and decides from the totals whether it may restart and whether it has succeeded.

An attempt makes progress if it gets through more requests than any earlier one, or pays for none and runs over 1.5
times as long. A restart during an outage is no interruption if it cost nothing. The money that was paid again is an
estimate: the new responses that an attempt requested while recorded ones went unused.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from meshnode.core.text.counts import counted
from meshnode.core.text.money import dollars
from meshnode.detached.ownership import RunPaused
from meshnode.detached.pauses import PauseCause
from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError
from meshnode.jobs.attempt import AttemptProgress, JobTotals
from meshnode.jobs.parts import JobState
from meshnode.jobs.process import Ending
from meshnode.jobs.replay.attempt_gateway import AttemptGateway
from meshnode.recovery import Reason

MAX_STALLS = 3  # interrupted attempts in a row without progress
LONGER = 1.5  # an attempt without new responses has made progress if it outlasted all earlier ones by this factor
_CAUSES: dict[str, PauseCause] = {
    Reason.UNKNOWN_PRICE: PauseCause.UNKNOWN_PRICE,
    Reason.UNMETERED_REQUEST: PauseCause.UNMETERED_REQUEST,
}


class JobVerdict:
    """Maintains `totals` and `progress` in one attempt's state. before: the state that the last attempt stored.

    An attempt is judged by its successor, because a killed host cannot judge its own.
    """

    def __init__(self, before: JobState) -> None:
        self._totals = replace(before.totals, restarts=before.attempts)
        self._progress = _carried_over(before.progress)
        self._gateway: AttemptGateway | None = None

    @property
    def is_stalled(self) -> bool:
        """Whether the job must pause instead of starting another attempt."""
        return self._progress.stalls >= MAX_STALLS

    def begin(self, state: JobState) -> None:
        """Carry the totals over into a new attempt's state."""
        state.totals, state.progress = self._totals, self._progress

    def check_restart(self, state: JobState) -> None:
        """Raise RunPaused if the job restarts without progress. Resuming it then allows as many restarts again."""
        if self.is_stalled:
            state.progress, state.is_running = replace(self._progress, stalls=0, needs_user=True), False
            # Kubernetes with cgroup v2 kills a whole container, and so the node, if a job exceeds its memory.
            cause = self._progress.cause or f"{state.host} was lost, perhaps for lack of memory"
            usd = state.totals.paid_again_usd
            paid = f", and paid up to {dollars(usd)} again" if usd else ""
            raise RunPaused(
                f"it was interrupted {MAX_STALLS} times in a row without progress{paid}; last: {cause}",
                cause=PauseCause.INTERRUPTIONS,
            )

    @contextmanager
    def watching(self, state: JobState, gateway: AttemptGateway) -> Iterator[None]:
        """Count the command that runs in this block, and note what interrupts it."""
        self._gateway, state.progress = gateway, replace(self._progress, counts=True, cause="")
        try:
            yield
        except BudgetUsedUp, asyncio.CancelledError:  # a user or an administrator has decided this
            state.progress.counts = False
            raise
        except InvalidInput as error:  # a limit cannot be enforced, for example without a price
            state.progress.counts, state.progress.needs_user, state.progress.needs_option = False, True, True
            cause = _CAUSES.get(error.reason, PauseCause.LIMIT)
            raise RunPaused(gateway.hide(str(error)), cause=cause, model=gateway.hide(gateway.rejected_model)) from None
        except MeshError as error:
            state.progress.cause = gateway.hide(str(error))
            # Waiting out an outage is free, however many restarts it takes.
            state.progress.counts = bool(gateway.report.requested or gateway.counts.broken)
            raise
        else:
            state.progress.counts = False

    def update(self, state: JobState, elapsed_s: float) -> None:
        """Bring the state up to date with the attempt's gateway."""
        if (gateway := self._gateway) is None:
            return
        report, counts, earlier, progress = gateway.report, gateway.counts, self._totals, state.progress
        progress.requests = report.replayed + report.requested + report.failed
        progress.seconds += elapsed_s
        progress.has_paid = bool(report.requested or counts.broken)
        repeated = min(report.requested, report.recorded - report.replayed, progress.most_requests - report.replayed)
        state.totals = JobTotals(
            restarts=earlier.restarts,
            succeeded=max(earlier.succeeded, counts.replayed) + counts.succeeded,
            failed=earlier.failed + counts.failed + counts.broken,
            first_error=earlier.first_error or counts.first_error,
            held_s=state.totals.held_s + (elapsed_s if gateway.waiting else 0.0),
            paid_again_usd=earlier.paid_again_usd + (counts.usd * repeated / report.requested if repeated > 0 else 0.0),
        )

    def judge(self, state: JobState, ending: Ending) -> Ending:
        """Return the job's ending, which is a failure if it sent model requests and none succeeded."""
        self.update(state, 0.0)
        totals = state.totals
        has_own_server = self._gateway is not None and self._gateway.checks.has_own_server  # whose successes are unseen
        if totals.succeeded or not totals.failed or has_own_server:
            return ending
        problem = f"no model request succeeded ({totals.failed:,} failed): {totals.first_error}"
        return Ending(ending.code or 1, f"{ending.reason}; {problem}" if ending.reason else problem)


def caveats(totals: JobTotals) -> str:
    """Return what a user must know about a job although it is done, or an empty string."""
    notes = []
    if totals.failed:
        notes.append(f"{totals.failed:,} of {counted(totals.failed + totals.succeeded, 'model request')} failed")
    if totals.paid_again_usd:
        notes.append(f"its restarts paid up to {dollars(totals.paid_again_usd)} again")
    if totals.first_error:
        notes.append(f"the first error: {totals.first_error}")
    return "; ".join(notes)


def _carried_over(last: AttemptProgress) -> AttemptProgress:
    """Return the progress with which the next attempt starts."""
    is_further = last.requests > last.most_requests or (not last.has_paid and last.seconds > LONGER * last.most_seconds)
    if is_further:
        stalls = 0
    elif last.counts:
        stalls = last.stalls + 1
    else:
        stalls = last.stalls
    return AttemptProgress(
        most_requests=max(last.most_requests, last.requests),
        most_seconds=max(last.most_seconds, last.seconds),
        stalls=stalls,
        cause=last.cause,
    )
