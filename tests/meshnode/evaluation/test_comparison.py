"""Run comparison: pairing by example, and confidence intervals."""

import random

import pytest

from meshnode.evaluation.comparison import compare, diff_of
from meshnode.evaluation.intervals import MeanInterval
from meshnode.storage.runs import Scored


def scored(scores, digests=None):
    digests = digests or [b"%d" % index for index in range(len(scores))]
    return [
        Scored(index, digest, score, False) for index, (score, digest) in enumerate(zip(scores, digests, strict=True))
    ]


def test_examples_are_paired_by_content_in_any_order():
    found = compare(scored([1.0, 0.0, 0.5], [b"a", b"b", b"c"]), scored([1.0, 1.0, 0.0, 1.0], [b"c", b"x", b"a", b"b"]))
    assert (found.pairs, found.only_first, found.only_second) == (3, 0, 1)
    assert [(one.first, one.second, one.before, one.after) for one in found.changed] == [
        (0, 2, 1.0, 0.0),
        (2, 0, 0.5, 1.0),
        (1, 3, 0.0, 1.0),
    ]
    assert (found.better, found.worse, found.before, found.after, found.difference) == (2, 1, 50.0, 66.67, 16.67)


def test_the_same_example_twice_is_paired_twice():
    found = compare(scored([1.0, 0.0], [b"a", b"a"]), scored([1.0, 0.0], [b"a", b"a"]))
    assert (found.pairs, found.changed, found.beyond_chance) == (2, [], False)


@pytest.mark.slow
def test_interval_has_its_nominal_coverage():
    """Two programs of 60 % and 66 %: of 50 data sets, nearly all intervals hold 6 points."""
    trials = 50
    for count in (80, 800):
        held = 0
        for seed in range(trials):
            draw = random.Random(seed)
            before = [float(draw.random() < 0.6) for _ in range(count)]
            after = [one if draw.random() < 0.5 else float(draw.random() < 0.72) for one in before]
            found = compare(scored(before), scored(after))
            held += found.low <= 6.0 <= found.high
        assert 0.86 * trials <= held, count


def test_chance_alone_is_not_called_a_difference():
    draw = random.Random(1)
    before, after = ([float(draw.random() < 0.5) for _ in range(300)] for _ in range(2))
    assert not compare(scored(before), scored(after)).beyond_chance
    assert compare(scored([0.0] * 40), scored([1.0] * 10 + [0.0] * 30)).beyond_chance


def test_runs_without_a_common_example_have_no_difference():
    found = compare(scored([1.0], [b"a"]), scored([0.0], [b"b"]))
    assert (found.pairs, found.difference, found.beyond_chance) == (0, 0.0, False)


def test_diff_of_states_shows_the_changed_line_of_an_instruction():
    before = {"predict": {"signature": {"instructions": "Answer.\nBe short."}, "demos": [{"q": "1", "a": 2}]}}
    after = {"predict": {"signature": {"instructions": "Answer.\nBe exact."}, "demos": []}}
    lines = diff_of(before, after)
    assert "-    Be short." in lines
    assert "+    Be exact." in lines
    assert "-predict.demos[0].a: 2" in lines
    assert "+predict.demos: []" in lines
    assert diff_of(before, before) == []


@pytest.mark.parametrize(
    ("better", "worse", "same", "p_value"),
    [(3, 0, 2, 0.25), (5, 0, 995, 0.0625), (6, 0, 0, 0.03125), (9, 1, 10, 0.021484), (14, 6, 80, 0.115318)],
)
def test_few_changes_get_the_exact_sign_test(better, worse, same, p_value):
    found = compare(scored([0] * better + [1] * (worse + same)), scored([1] * better + [0] * worse + [1] * same))
    assert (found.method, found.p_value) == ("exact", pytest.approx(p_value, abs=1e-6))
    assert found.beyond_chance == (p_value < 0.05) == (found.low > 0)


def test_graded_scores_get_a_permutation_test():
    assert compare(scored([0.0] * 4), scored([0.1, 0.2, 0.3, -0.1])).p_value == 6 / 16
    draw = random.Random(2)
    assert compare(scored([0.0] * 30), scored([draw.random() - 0.1 for _ in range(30)])).beyond_chance


@pytest.mark.parametrize("distinct", [5, 100, 600])
def test_copies_of_an_example_add_no_evidence(distinct):
    before = [float(n % 5 >= 3) for n in range(distinct)]
    after = [float(n % 5 != 3) for n in range(distinct)]
    once = compare(scored(before), scored(after))
    digests = [b"%d" % n for n in range(distinct)] * 20
    copied = compare(scored(before * 20, digests), scored(after * 20, digests))
    assert (copied.low, copied.high, copied.beyond_chance) == (once.low, once.high, once.beyond_chance)
    assert copied.duplicates == 19 * distinct


@pytest.mark.parametrize("copies", [1, 7])
@pytest.mark.parametrize(
    ("scores", "bounds"),
    [
        ([1] * 8 + [0] * 2, (49.02, 94.33)),
        ([0] * 10, (0, 27.75)),
        ([0.2, 0.4, 0.6], (0, 89.69)),
        ([2, 4, 6], (-96.87, 896.87)),
        ([1, 1, 0.5], (11.62, 100)),
    ],
)
def test_interval_of_one_run(scores, bounds, copies):
    interval = MeanInterval()
    for index, score in list(enumerate(scores)) * copies:
        interval.add(b"%d" % index, score)
    assert interval.bounds() == bounds
