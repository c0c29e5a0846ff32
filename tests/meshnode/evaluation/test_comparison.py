"""Run comparison: pairing by example, and confidence intervals."""

import random

from meshnode.evaluation.comparison import compare, diff_of
from meshnode.evaluation.store.runs import Scored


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
