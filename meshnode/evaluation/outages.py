"""Tells an outage from bad examples, whatever the exception, and waits it out. No I/O and no clock.

A failure is held until enough examples that started after it have succeeded. If failures come in a burst instead, or
nothing is left to run, no new example starts while a probe repeats one that succeeded before:

    the probe fails alike   an outage: probe until it passes, then run all held examples again
    the probe passes        the examples are bad, unless the outage has just ended, which running one again shows

An infrastructure failure is also retried by itself, a few times. If it must not become a row, it is then parked until
the other examples are done, and waited out. While nothing has succeeded there is nothing to repeat, so examples from
further on in the data (scouts) run instead. If they fail too, the run is hopeless.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator
from dataclasses import dataclass
from typing import Literal, TypeAlias

from meshnode.core.backoff import backoff_delay
from meshnode.evaluation.failures import (
    FIRST_DELAY_S,
    MAX_DELAY_S,
    OUTAGE_WAIT_S,
    category_of_error,
    is_infrastructure_failure,
    may_pass,
    summarize,
)
from meshnode.programs.tasks.result import TaskError
from meshnode.recovery import Category, Reason

MAX_PROBE_DELAY_S = 60.0  # the delay is MAX_DELAY_S, or a tenth of the outage so far
BURST = 5  # held failures that trigger a probe; doubles each time the examples turn out to be bad
MAX_BURST = 160
CLEARED_BY = 8  # successes that show a failure to be isolated
CLEARED_AFTER_S = 2.0  # from then on, three successes for each held failure are enough
PROBES = 4  # different examples to repeat while some succeed: not every example needs the service that is down
MAX_ATTEMPTS = 5  # of an example with infrastructure failures, outside an outage
MAX_SLOW_ATTEMPTS = 2  # if it timed out or could not be built
HOPELESS_AFTER = 32  # failures without any success before scouts run
SCOUTS = 32
READ_AHEAD_S = 0.2  # lets the reader fill the backlog, from which scouts are drawn
UNCONFIRMED_WAIT_S = 900.0  # the longest wait for an outage that no probe can confirm


@dataclass(frozen=True, slots=True)
class Start:
    """Run this example, for the first time or again."""

    index: int


@dataclass(frozen=True, slots=True)
class Probe:
    """Repeat a successful example past all caches, and report it to `probed`.

    number: selects the example. stage: what to repeat: the builder and all the rest, the program and the metric, or
    only the metric.
    """

    number: int
    stage: Stage


@dataclass(frozen=True, slots=True)
class Accept:
    """Record this example's last failure as its row."""

    index: int


@dataclass(frozen=True, slots=True)
class Pause:
    """Take back the examples that have not been sent yet, and pass them to `put_back`."""


@dataclass(frozen=True, slots=True)
class GiveUp:
    """End the run. index: the example that keeps failing, if others succeed."""

    error: TaskError
    index: int | None = None


Stage: TypeAlias = Literal["build", "program", "metric"]
Action: TypeAlias = Start | Probe | Accept | Pause | GiveUp
#: Yields whenever it has to wait; `step` continues it.
type _Procedure[T] = Generator[None, None, T]


@dataclass(slots=True)
class _Failure:
    """A held failure. at: the value of the event counter. successes: examples that started later and succeeded."""

    error: TaskError
    stage: Stage
    at: int
    attempts: int
    failed_at: float
    is_transient: bool
    must_pass: bool
    successes: int = 0

    @property
    def may_retry(self) -> bool:
        is_slow = self.stage == "build" or self.error.type == "MeshTimeout"
        return self.is_transient and self.attempts < (MAX_SLOW_ATTEMPTS if is_slow else MAX_ATTEMPTS)


class OutageDetector:
    """Decides when each example runs and when its failure is final. Report events, then perform what `step` returns.

    gives_up: end a hopeless run. max_wait_s: someone is waiting for the result, so a longer outage ends the run too.

    The owner keeps `good` up to date: the number of successful examples that a probe can repeat.
    """

    def __init__(self, *, gives_up: bool = True, max_wait_s: float | None = None) -> None:
        self._max_wait_s = max_wait_s
        self._gives_up = gives_up
        self._events = 0
        self._now = 0.0
        self._is_drained = False
        self._running: dict[int, int] = {}  # the event counter at each example's start
        self._held: dict[int, _Failure] = {}  # the oldest first
        self._parked: dict[int, _Failure] = {}
        self._attempts: dict[int, int] = {}  # failures since the last outage, of unfinished examples
        self._backlog: deque[int] = deque()  # examples that have never started
        self._actions: list[Action] = []
        self._procedure: _Procedure[None] | None = None
        self._has_probed = False
        self._probe_error: TaskError | None = None
        self._probe_stage: Stage = "program"  # where the last probe failed
        self._burst = BURST
        self._recovered_at = 0
        self._successes = 0
        self._failures = 0
        self._streak = 0  # failures since the last success or investigation
        self._last_error: TaskError | None = None
        self._has_predicted = False
        self._has_scouted = False
        self._may_repeat = True
        self._cause: TaskError | None = None
        self.good = 0
        self.retries = 0

    @property
    def reason(self) -> str | None:
        """The wait reason for progress reports."""
        # Before any success, a rejected key needs no investigation to be worth showing.
        suspected = self._last_error if self._attempts and not (self._successes or self.good) else None
        cause = self._cause or suspected
        if cause is not None and category_of_error(cause) is Category.ACCESS:
            return f"waiting for a working API key: {summarize(cause)}"
        if self._cause is not None:
            return f"waiting out an outage: {summarize(self._cause)}"
        if self._procedure is not None and self._held and self._last_error is not None:
            return f"checking for an outage: {summarize(self._last_error)}"
        return None

    @property
    def is_paused(self) -> bool:
        """Whether new examples wait for an investigation or an outage to end."""
        return self._procedure is not None

    @property
    def holds_failures(self) -> bool:
        """Whether any failure is not final yet."""
        return bool(self._held)

    def add(self, index: int) -> bool:
        """Admit a new example. Return True if it may start now; otherwise a later `Start` names it."""
        if self.is_paused:
            self._backlog.append(index)
            return False
        self._running[index] = self._events
        return True

    def sent(self, index: int) -> None:
        """Record that an example has left the queue, so that its outcome says something about the present."""
        if index in self._running:
            self._running[index] = self._events

    def put_back(self, indexes: list[int]) -> None:
        """Take back examples after `Pause`."""
        for index in reversed(indexes):
            del self._running[index]
            self._backlog.appendleft(index)

    def succeeded(self, index: int) -> None:
        """Record an example's success."""
        started = self._running.pop(index)
        self._successes += 1
        self._streak = 0
        self._attempts.pop(index, None)
        for failure in self._held.values():
            if failure.at <= started:
                failure.successes += 1

    def failed(
        self, index: int, error: TaskError, stage: Stage, now: float, *, may_hold: bool = True, must_pass: bool = False
    ) -> bool:
        """Record an example's failure in this stage. Return True if it is held, and False if it is final.

        must_pass: the run rather ends than accepts it.
        """
        started = self._running.pop(index)
        self._events += 1
        self._failures += 1
        self._streak += 1
        self._last_error = error
        self._has_predicted |= stage == "metric"
        if not may_hold:
            return False
        if started < self._recovered_at:  # it began during the outage
            self._start(index)
            return True
        attempts = self._attempts[index] = self._attempts.get(index, 0) + 1
        if self._is_misconfigured(error):
            attempts = MAX_ATTEMPTS
        is_transient = stage == "build" or is_infrastructure_failure(error)
        self._held[index] = _Failure(error, stage, self._events, attempts, now, is_transient, must_pass)
        return True

    def repeat(self, index: int) -> None:
        """Run an example again, without counting the attempt that has ended."""
        self._start(index)

    def probed(self, error: TaskError | None, stage: Stage) -> None:
        """Record the outcome of a `Probe`, and the stage in which it failed."""
        self._has_probed, self._probe_error, self._probe_stage = True, error, stage

    def step(self, now: float, *, is_drained: bool) -> list[Action]:
        """Return what to do now. is_drained: no new example will come until a held one is settled."""
        self._now, self._is_drained = now, is_drained
        if self._procedure is None:
            self._settle_isolated()
            if self._needs_investigation():
                self._procedure = self._investigate()
                self._actions.append(Pause())
        elif next(self._procedure, True):
            self._procedure, self._streak = None, 0
            while self._backlog:
                self._start(self._backlog.popleft())
        actions, self._actions = self._actions, []
        return actions

    # -- while examples run --

    def _settle_isolated(self) -> None:
        if self._is_burst():
            return
        is_last = self._is_drained and not self._running
        for index, failure in list(self._held.items()):
            held_s = self._now - failure.failed_at
            needed = CLEARED_BY if held_s < CLEARED_AFTER_S else min(CLEARED_BY, 3 * len(self._held))
            if failure.may_retry:
                if held_s >= backoff_delay(FIRST_DELAY_S, MAX_DELAY_S, doublings=failure.attempts - 1):
                    self._start(index)
            elif not failure.is_transient and failure.successes >= (1 if is_last else needed):
                self._accept(index)

    def _is_burst(self) -> bool:
        """Whether enough failures came in a row, or are held and make up a third of the outcomes since the first."""
        count = len(self._held)
        if count and self._streak >= self._burst:  # slow failures are retried before many are held
            return True
        return count >= self._burst and 2 * count >= next(iter(self._held.values())).successes

    def _needs_investigation(self) -> bool:
        if self._gives_up and self._needs_scouts() and self._failures >= HOPELESS_AFTER:
            return True
        if self._is_burst() or any(one.is_transient and not one.may_retry for one in self._held.values()):
            return True
        is_last = self._is_drained and not self._running
        if not self._held:
            return is_last and bool(self._parked)
        return is_last and any(not one.may_retry for one in self._held.values())

    def _is_misconfigured(self, error: TaskError) -> bool:
        """Whether someone is waiting for a run that has failed from its start, in a way that does not pass."""
        return self._max_wait_s is not None and not (self._successes or self.good or may_pass(error))

    def _needs_scouts(self) -> bool:
        return not (self._successes or self.good or self._has_scouted)

    # -- while no new example starts --

    def _investigate(self) -> _Procedure[None]:
        if self._needs_scouts():
            yield from self._scout()
        if not self._successes and not self.good:
            yield from self._without_any_success()
            return
        suspects = list(self._held)
        if not suspects:
            yield from self._wait_for_parked()
            return
        stages = {failure.stage for failure in self._held.values()}
        stage: Stage
        if "build" in stages:
            stage = "build"
        elif "program" in stages:
            stage = "program"
        else:
            stage = "metric"
        is_partial = any(failure.successes for failure in self._held.values()) and len(suspects) >= BURST
        for number in range(min(self.good, PROBES if is_partial else 1)):
            error = yield from self._probe(Probe(number, stage))
            if error is not None and self._is_like_held(error):
                yield from self._wait_out(error, Probe(number, self._probe_stage))
                return
        if self.good and (self._may_repeat or stage == "metric"):
            yield from self._settle_probed(suspects)
        else:
            yield from self._settle_unprobed(suspects)

    def _scout(self) -> _Procedure[None]:
        """Run examples spread over the backlog, until one succeeds or all have ended."""
        self._has_scouted = True
        yield from self._sleep(READ_AHEAD_S)
        count = max(SCOUTS, HOPELESS_AFTER + SCOUTS - self._failures) if not self._has_transient() else SCOUTS
        scouts = {self._backlog[at * len(self._backlog) // count] for at in range(count) if self._backlog}
        self._backlog = deque(index for index in self._backlog if index not in scouts)
        for index in sorted(scouts, reverse=True):
            self._start(index)
        while self._running and not self._successes:
            yield

    def _without_any_success(self) -> _Procedure[None]:
        transient = [one for one in self._held.values() if one.is_transient]
        if not all(self._is_misconfigured(one.error) for one in transient):
            # If only the judge is missing, the paid predictions are worth any wait.
            limit_s = None if self._has_predicted else UNCONFIRMED_WAIT_S
            if (yield from self._wait_out(transient[-1].error, None, limit_s)):
                return
        assert self._last_error is not None
        is_unfinished = self._held or self._backlog or not self._is_drained
        if (self._gives_up and is_unfinished) or any(one.must_pass for one in transient):
            yield from self._give_up(transient[-1].error if transient else self._last_error)
        for index in list(self._held):
            self._accept(index)

    def _wait_for_parked(self) -> _Procedure[None]:
        self._held, self._parked = self._parked, {}
        if self._held and not (
            yield from self._wait_out(next(iter(self._held.values())).error, None, UNCONFIRMED_WAIT_S)
        ):
            for index in list(self._held):
                self._accept(index)
            if self._parked:
                index = min(self._parked)
                yield from self._give_up(self._parked[index].error, index)

    def _give_up(self, error: TaskError, index: int | None = None) -> _Procedure[None]:
        self._actions.append(GiveUp(error, index))
        while True:
            yield

    def _probe(self, probe: Probe) -> _Procedure[TaskError | None]:
        if not self._may_repeat and probe.stage != "metric":
            return None
        self._actions.append(probe)
        self._has_probed = False
        while not self._has_probed:
            yield
        error = self._probe_error
        if error is not None and error.code == Reason.NOT_REPEATABLE:
            self._may_repeat = False
            return None
        return error

    def _is_like_held(self, error: TaskError) -> bool:
        """Whether a probe failed as the held examples did. It may also fail merely because it is a repetition."""
        if any(failure.error.type == error.type for failure in self._held.values()):
            return True
        return is_infrastructure_failure(error) and self._has_transient()

    def _has_transient(self) -> bool:
        return any(failure.is_transient for failure in self._held.values())

    def _wait_out(self, cause: TaskError, probe: Probe | None, limit_s: float | None = None) -> _Procedure[bool]:
        """Wait until the probe or a held example succeeds, then run all held examples. Return False at the limit."""
        began, delay_s, turn = self._now, 0.0, 0
        self._cause = cause
        while limit_s is None or self._now - began < limit_s:
            longest_s = min(MAX_PROBE_DELAY_S, max(MAX_DELAY_S, (self._now - began) / 10))
            if self._max_wait_s is not None:
                if probe is None and self._now - began > min(self._max_wait_s, OUTAGE_WAIT_S):
                    break
                if self._now - began > self._max_wait_s:
                    yield from self._give_up(self._cause)
            delay_s, turn = backoff_delay(delay_s, longest_s, minimum=FIRST_DELAY_S), turn + 1
            yield from self._sleep(delay_s)
            if probe is not None and (turn % 4 or not self._held):
                outcome = yield from self._probe(probe)
            elif probe is None and turn % 4 == 0 and self._backlog:  # the held examples may all be bad
                outcome = yield from self._run_again(self._backlog.pop())
            else:  # they take turns, also with a probe, whose example may have gone bad
                outcome = yield from self._run_again(next(iter(self._held)))
            if outcome is None:
                self._recover()
                return True
            self._cause = outcome
        self._cause = None
        return False

    def _recover(self) -> None:
        self._events += 1
        self._recovered_at, self._cause, self._burst = self._events, None, BURST
        self._attempts.clear()
        for index in sorted(self._held):
            self._start(index)

    def _settle_probed(self, suspects: list[int]) -> _Procedure[None]:
        """Settle the failures that preceded a passed probe."""
        untried = [index for index in suspects if not (one := self._held[index]).is_transient and one.attempts == 1]
        if len(untried) >= BURST:
            sample = untried[len(untried) // 2]
            before = self._held[sample].error
            after = yield from self._run_again(sample)
            if after is None:
                self._events += 1
                self._recovered_at = self._events
                for index in [index for index, failure in self._held.items() if failure.attempts == 1]:
                    self._start(index)
            elif after.type != before.type:
                return  # something has changed since the probe, so look again
        self._settle([index for index in suspects if index in self._held])

    def _settle_unprobed(self, suspects: list[int]) -> _Procedure[None]:
        """Settle failures without a probe. It is an outage if infrastructure failures have no later success."""
        transient = [one for index in suspects if (one := self._held[index]).is_transient]
        if transient and not any(one.successes for one in transient):
            for index in suspects:
                if not self._held[index].is_transient:
                    self._accept(index)
            while not (yield from self._wait_out(transient[-1].error, None, UNCONFIRMED_WAIT_S)):
                if self._max_wait_s is not None and any(one.must_pass for one in transient):
                    yield from self._give_up(transient[-1].error)
                if self._is_drained and not self._backlog:
                    for index in list(self._held):
                        self._accept(index)
                    break
            return
        self._settle([index for index in suspects if index in self._held])

    def _settle(self, indexes: list[int]) -> None:
        if len(indexes) >= self._burst:
            self._burst = min(MAX_BURST, 2 * self._burst)
        for index in indexes:
            if self._held[index].may_retry:
                self._start(index)
            else:
                self._accept(index)

    def _run_again(self, index: int) -> _Procedure[TaskError | None]:
        self._start(index)
        while index in self._running:
            yield
        return self._held[index].error if index in self._held else None

    def _sleep(self, seconds: float) -> _Procedure[None]:
        until = self._now + seconds
        while self._now < until:
            yield

    def _start(self, index: int) -> None:
        if self._held.pop(index, None) is not None:
            self.retries += 1
        self._running[index] = self._events
        self._actions.append(Start(index))

    def _accept(self, index: int) -> None:
        failure = self._held.pop(index)
        self._attempts.pop(index, None)
        if failure.must_pass:
            self._parked[index] = failure
        else:
            self._actions.append(Accept(index))
