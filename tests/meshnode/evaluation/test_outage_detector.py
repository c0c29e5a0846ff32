"""The outage detector in a seeded simulation: outages cost no rows, and bad examples never block a run."""

import heapq
import random
from collections import Counter, deque
from dataclasses import dataclass, field

import pytest

from meshnode.evaluation import outages
from meshnode.evaluation.outages import Accept, GiveUp, OutageDetector, Pause, Probe, Start
from meshnode.programs.tasks.result import TaskError
from meshnode.recovery import Reason

REFUSED = TaskError("ConnectionError", "refused", code="ConnectionError")  # a dependency that no list names
SERVER_ERROR = TaskError("RemoteError", "away", code="http_500")
BAD = TaskError("ValueError", "bad input", code="ValueError")
SEEDS = range(6)


@dataclass
class Outcome:
    failed: set = field(default_factory=set)
    runs: Counter = field(default_factory=Counter)
    probes: int = 0
    seconds: float = 0.0
    has_given_up: bool = False


def simulate(error_of, *, count=200, seed=0, waits=True, probe_error=None, max_wait_s=None, is_scored=False):
    """Run examples on 8 slots. error_of: (index, time) -> error or None. Failures are ten times faster."""
    rng, detector, outcome = random.Random(seed), OutageDetector(max_wait_s=max_wait_s), Outcome()
    queue = deque(index for index in range(count) if detector.add(index))
    running, good, done, now = [], deque(maxlen=outages.PROBES), set(), 0.0

    def finish(index):
        assert index not in done, "an example got two rows"
        done.add(index)

    while len(done) < count and not outcome.has_given_up:
        assert now < 20_000, "the run does not end"
        while queue and len(running) < 8:
            index = queue.popleft()
            detector.sent(index)
            outcome.runs[index] += 1
            error = error_of(index, now)
            heapq.heappush(running, (now + rng.uniform(0.5, 1.5) * (0.1 if error else 1), index, error))
        now += 0.1 if running or now < 100 else 2.5
        while running and running[0][0] <= now:
            _, index, error = heapq.heappop(running)
            if index < 0:
                detector.probed(error, "program")
            elif error is None:
                detector.succeeded(index)
                finish(index)
                if not good or not detector.holds_failures:
                    good.append(index)
            elif not detector.failed(
                index,
                error,
                "program",
                now,
                may_hold=waits or error is SERVER_ERROR,
                must_pass=is_scored and error is SERVER_ERROR,
            ):
                finish(index)
                outcome.failed.add(index)
        detector.good = len(good)
        for action in detector.step(now, is_drained=True):
            match action:
                case Start(index):
                    queue.append(index)
                case Pause():
                    detector.put_back(list(queue))
                    queue.clear()
                case Probe(number):
                    outcome.probes += 1
                    heapq.heappush(running, (now + 0.1, -1, probe_error or error_of(good[-1 - number], now)))
                case Accept(index):
                    finish(index)
                    outcome.failed.add(index)
                case GiveUp():
                    outcome.has_given_up = True
    outcome.seconds = now
    return outcome


@pytest.mark.parametrize("error", [REFUSED, SERVER_ERROR])
@pytest.mark.parametrize("seed", SEEDS)
def test_outage_at_any_time_fails_only_the_bad_examples(error, seed):
    rng = random.Random(seed)
    begins, lasts, bad = rng.uniform(3, 24), rng.choice([3, 30, 3600]), set(rng.sample(range(200), 6))
    outcome = simulate(
        lambda index, now: error if begins <= now < begins + lasts else BAD if index in bad else None, seed=seed
    )
    assert outcome.failed == bad
    assert outcome.runs.total() + outcome.probes < 200 + 60 + lasts / 30, "an outage is probed sparingly"


def test_outage_that_ends_before_the_probe_fails_nothing():
    attempts = []

    def error_of(index, _now):
        attempts.append(index)
        return REFUSED if 50 <= len(attempts) < 56 else None

    assert not simulate(error_of).failed


def test_outage_that_hits_only_the_last_example_is_waited_out():
    assert not simulate(lambda _, now: REFUSED if 0.4 < now < 50 else None, count=9).failed


def test_outage_of_a_service_that_half_of_the_examples_need_is_waited_out():
    assert not simulate(lambda index, now: REFUSED if index % 2 and 5 < now < 300 else None).failed


def test_slow_failures_pause_the_run_although_each_is_retried_before_the_next():
    detector = OutageDetector()
    detector.good, actions = 1, []
    for index in range(outages.BURST):
        detector.add(index)
        detector.failed(index, SERVER_ERROR, "program", 10 * index)
        actions = detector.step(10 * index + 5, is_drained=False)
    assert actions == [Pause()]


def test_scattered_bad_examples_are_neither_repeated_nor_probed():
    outcome = simulate(lambda index, _: BAD if index % 20 == 3 else None)
    assert (len(outcome.failed), outcome.runs.total(), outcome.probes) == (10, 200, 0)


@pytest.mark.parametrize("error", [BAD, SERVER_ERROR])
@pytest.mark.parametrize("bad", [range(120), range(40, 140), range(196, 200), range(1, 200, 2), range(1, 200)])
def test_bad_examples_end_as_failed_rows(error, bad):
    outcome = simulate(lambda index, _: error if index in bad else None)
    assert (outcome.failed, outcome.has_given_up) == (set(bad), False)
    assert outcome.seconds < 200
    if error is BAD:
        assert outcome.runs.total() + outcome.probes <= 230


def test_probe_that_fails_only_because_it_is_a_repetition_does_not_block_the_run():
    duplicate = TaskError("IntegrityError", "duplicate key", code="IntegrityError")
    assert len(simulate(lambda index, _: BAD if index >= 150 else None, probe_error=duplicate).failed) == 50


def test_program_that_is_not_repeatable_is_retried_only_after_infrastructure_failures():
    declined = TaskError("InvalidInput", "not repeatable", code=Reason.NOT_REPEATABLE)
    outcome = simulate(lambda _, now: REFUSED if 5 < now < 6 else None, probe_error=declined)
    assert outcome.failed
    assert (outcome.runs.total(), outcome.probes) == (200, 1)
    assert not simulate(lambda _, now: SERVER_ERROR if 5 < now < 2000 else None, probe_error=declined).failed
    for bad in (range(190, 200), range(50, 100)):
        outcome = simulate(lambda index, _, bad=bad: SERVER_ERROR if index in bad else None, probe_error=declined)
        assert outcome.failed == set(bad)


@pytest.mark.parametrize("waits", [True, False])
def test_run_in_which_nothing_succeeds_stops_early(waits):
    outcome = simulate(lambda *_: BAD, count=1000, waits=waits)
    assert outcome.has_given_up
    assert outcome.runs.total() < 90
    assert not simulate(lambda index, _: BAD if index < 300 else None, count=400, waits=waits).has_given_up


def test_server_that_is_down_from_the_start_is_awaited_for_a_while():
    assert not simulate(lambda _, now: SERVER_ERROR if now < 600 else None).failed
    outcome = simulate(lambda *_: SERVER_ERROR)
    assert outcome.has_given_up
    assert outcome.seconds > outages.UNCONFIRMED_WAIT_S


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("every", [1, 2, 10, 199])
@pytest.mark.parametrize("lasts", [3, 45, 10_000])
def test_an_attached_run_scores_no_outage_however_few_examples_it_hits(seed, every, lasts):
    rng = random.Random(seed)
    begins, bad = rng.uniform(0, 20), set(rng.sample(range(200), 6))

    def error_of(index, now):
        if index % every == every - 1 and begins <= now < begins + lasts:
            return SERVER_ERROR
        return BAD if index in bad else None

    outcome = simulate(error_of, seed=seed, waits=False, max_wait_s=60, is_scored=True)
    assert outcome.failed <= bad
    assert outcome.has_given_up == (lasts == 10_000)
    assert outcome.seconds < 200
