import random
from statistics import median_low

import pytest

from meshnode.errors import ConfigError
from meshnode.node.controllers.concurrency_search import Concurrency


class Batches:
    """A model server under a virtual clock: each of its steps gives a token to every call of its batch."""

    def __init__(self, chance, *, batch, step_s=0.02, each=0.01):
        self.chance = chance
        self.batch = batch
        self.step_s = step_s
        self.each = each  # how much longer a step takes with each call more
        self.now_s = 0.0
        self.running = []  # [tokens left, when asked, tokens, at once when asked]
        self.queue = []

    def work(self, allowed, seconds, told):
        """Callers ask again and again, `allowed` of them at once."""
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
            at_once = len(self.running) + len(self.queue)
            self.running = [call for call in self.running if call[0] > 0]
            for _, asked_s, tokens, began in over:
                told((at_once + began) / 2, self.now_s - asked_s, tokens, self.now_s)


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
def test_it_finds_how_many_the_server_takes_in_a_batch(batch, begin, seed):
    found = live(Batches(random.Random(seed), batch=batch), Concurrency(most=256), begin, 20_000 / batch**0.9)
    assert 0.75 * batch <= found <= 1.3 * batch


def test_a_server_that_changed_is_found_out_again():
    server, control = Batches(random.Random(1), batch=24), Concurrency()
    before = live(server, control, 16, 600)
    server.batch = 6
    during = live(server, control, before, 1500)
    server.batch = 24
    after = live(server, control, during, 3000)
    assert 19 <= before <= 30
    assert 5 <= during <= 8
    assert 19 <= after <= 30


def test_it_never_leaves_its_bounds():
    server, control = Batches(random.Random(2), batch=64), Concurrency(least=5, most=20)
    assert 12 <= live(server, control, 6, 300) <= 20


def test_what_calls_showed_by_themselves_is_enough_for_advice():
    """Nobody turned anything: now fewer, now more ran at once, and with 19 the server was no slower than with 12."""
    server, control = Batches(random.Random(3), batch=64), Concurrency()
    for at_once in (12, 15, 19, 15):
        server.work(at_once, 20.0, control.answered)
    step = control.step(15, waiting=False, now_s=server.now_s)
    assert (step.before, step.after) == (15, 19)
    assert step.why.startswith("with 19 at once instead of 15 a call takes 1.0")


def test_without_calls_that_wait_nothing_is_tried():
    server, control = Batches(random.Random(4), batch=64), Concurrency()
    server.work(10, 60.0, control.answered)
    assert control.step(10, waiting=False, now_s=server.now_s) is None
    assert control.step(10, waiting=True, now_s=server.now_s).after == 8


def test_few_calls_tell_nothing():
    control = Concurrency()
    for number in range(9):
        control.answered(4, 1.0, 10, float(number))
    assert control.step(4, waiting=True, now_s=10.0) is None


@pytest.mark.parametrize(
    "nonsense", [(0, 1, 1), (4, 0, 1), (4, 1, 0), (4, -1, 1), (4, float("nan"), 1), (4, 1, float("inf"))]
)
def test_figures_that_make_no_sense_are_left_out(nonsense):
    control = Concurrency()
    for number in range(100):
        control.answered(*nonsense, float(number))
    assert control.step(4, waiting=True, now_s=100.0) is None


@pytest.mark.parametrize(("least", "most"), [(0, 4), (5, 4), (-1, -1)])
def test_bounds_without_a_choice_are_refused(least, most):
    with pytest.raises(ConfigError, match=f"not {least} to {most}"):
        Concurrency(least=least, most=most)
