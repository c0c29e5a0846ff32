import random
from statistics import median_low

import pytest

from meshnode.errors import ConfigError
from meshnode.node.controllers.concurrency_search import ConcurrencySearch


class Batches:
    """A model server under a virtual clock: each of its steps gives a token to every call of its batch."""

    def __init__(self, rng, *, batch, step_s=0.02, each=0.01):
        self.chance = rng
        self.batch = batch
        self.step_s = step_s
        self.each = each  # how much longer a step takes with each call more
        self.now_s = 0.0
        self.running = []  # [tokens left, request time, tokens, concurrency at request time]
        self.queue = []

    def work(self, allowed, seconds, report):
        """Simulate `allowed` concurrent callers in a closed loop."""
        end_s = self.now_s + seconds
        while self.now_s < end_s:
            while len(self.running) + len(self.queue) < allowed:
                tokens = 1 + min(int(self.chance.lognormvariate(3.5, 0.8)), 500)
                self.queue.append([tokens, self.now_s, tokens, len(self.running) + len(self.queue) + 1])
            while self.queue and len(self.running) < self.batch:
                self.running.append(self.queue.pop(0))
            skip = max(min(call[0] for call in self.running), 1)  # steps in which nothing ends
            self.now_s += skip * self.step_s * (1 + self.each * len(self.running))
            over = []
            for call in self.running:
                call[0] -= skip
                if call[0] <= 0:
                    over.append(call)
            concurrent = len(self.running) + len(self.queue)
            self.running = [call for call in self.running if call[0] > 0]
            for _, requested_s, tokens, started in over:
                report((concurrent + started) / 2, self.now_s - requested_s, tokens, self.now_s)


def live(server, control, allowed, until_s):
    """Follow every step; returns what was allowed for most of the last half of the time."""
    path = [allowed]
    while server.now_s < until_s:
        server.work(allowed, 5.0, control.answered)
        step = control.step(allowed, waiting=True, now_s=server.now_s)
        if step is not None:
            assert step.before == allowed != step.after
            assert control.least <= step.after <= control.most
            allowed = step.after
        path.append(allowed)
    return median_low(path[len(path) // 2 :])


@pytest.mark.parametrize(("batch", "begin", "seed"), [(1, 8, 0), (4, 2, 1), (4, 40, 2), (24, 2, 3), (24, 100, 4)])
@pytest.mark.sweep
def test_finds_the_server_batch_size(batch, begin, seed):
    found = live(Batches(random.Random(seed), batch=batch), ConcurrencySearch(most=256), begin, 20_000 / batch**0.9)
    assert 0.75 * batch <= found <= 1.3 * batch


def test_adapts_when_the_server_changes():
    server, control = Batches(random.Random(1), batch=24), ConcurrencySearch()
    before = live(server, control, 16, 600)
    server.batch = 6
    during = live(server, control, before, 1500)
    server.batch = 24
    after = live(server, control, during, 3000)
    assert 19 <= before <= 30
    assert 5 <= during <= 8
    assert 19 <= after <= 30


def test_it_never_leaves_its_bounds():
    server, control = Batches(random.Random(2), batch=64), ConcurrencySearch(least=5, most=20)
    assert 12 <= live(server, control, 6, 300) <= 20


def test_passive_measurements_suffice_for_advice():
    """Concurrency varied naturally, and the server was no slower at 19 than at 12."""
    server, control = Batches(random.Random(3), batch=64), ConcurrencySearch()
    for concurrent in (12, 15, 19, 15):
        server.work(concurrent, 20.0, control.answered)
    step = control.step(15, waiting=False, now_s=server.now_s)
    assert (step.before, step.after) == (15, 19)
    assert step.why.startswith("at concurrency 19 instead of 15 a call takes 1.0")


def test_no_probe_without_queued_calls():
    server, control = Batches(random.Random(4), batch=64), ConcurrencySearch()
    server.work(10, 60.0, control.answered)
    assert control.step(10, waiting=False, now_s=server.now_s) is None
    assert control.step(10, waiting=True, now_s=server.now_s).after == 8


def test_no_step_with_too_few_samples():
    control = ConcurrencySearch()
    for number in range(9):
        control.answered(4, 1.0, 10, float(number))
    assert control.step(4, waiting=True, now_s=10.0) is None


@pytest.mark.parametrize(
    "nonsense", [(0, 1, 1), (4, 0, 1), (4, 1, 0), (4, -1, 1), (4, float("nan"), 1), (4, 1, float("inf"))]
)
def test_invalid_samples_are_ignored(nonsense):
    control = ConcurrencySearch()
    for number in range(100):
        control.answered(*nonsense, float(number))
    assert control.step(4, waiting=True, now_s=100.0) is None


@pytest.mark.parametrize(("least", "most"), [(0, 4), (5, 4), (-1, -1)])
def test_invalid_bounds_are_rejected(least, most):
    with pytest.raises(ConfigError, match=f"not {least} to {most}"):
        ConcurrencySearch(least=least, most=most)
