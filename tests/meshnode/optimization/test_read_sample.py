"""The sample that a search takes while it reads its data."""

from collections import Counter

import pytest

from meshnode.optimization.pipeline.read_sample import MAX_EXAMPLES, Sample, size_bytes

RARE = {17: "fraud", 12_345: "fraud", 19_999: "legal"}


def tickets(count):
    return [{"text": f"ticket {n}", "label": RARE.get(n, f"team {n % 5}")} for n in range(count)]


def sample_of(examples, seed=0, **limits):
    sample = Sample(seed, **limits)
    for example in examples:
        sample.add(example)
    assert sample.total == len(examples)
    return sample.examples()


def test_data_within_the_limits_is_kept_whole_and_in_order():
    assert sample_of(tickets(MAX_EXAMPLES)) == tickets(MAX_EXAMPLES)


@pytest.mark.parametrize("seed", range(3))
def test_rare_labels_survive_and_common_ones_keep_their_shares(seed):
    taken = sample_of(tickets(20_000), seed)
    counts = Counter(one["label"] for one in taken)
    assert len(taken) == MAX_EXAMPLES
    assert (counts.pop("fraud"), counts.pop("legal")) == (2, 1)
    assert all(abs(count - MAX_EXAMPLES / 5) < 120 for count in counts.values())
    assert abs(sum(int(one["text"].split()[1]) < 10_000 for one in taken) - MAX_EXAMPLES / 2) < 150


def test_the_sample_of_a_sample_is_itself():
    """A detached run stores the sample, and each of its coordinators reads that again."""
    taken = sample_of(tickets(20_000), max_bytes=50_000)
    assert 49_000 < sum(map(size_bytes, taken)) <= 50_000
    assert {"fraud", "legal"} <= {one["label"] for one in taken}
    assert sample_of(taken, max_bytes=50_000) == taken


def test_an_example_beyond_the_whole_limit_displaces_no_other():
    assert sample_of([*tickets(5), {"text": "x" * 2000, "label": "huge"}], max_bytes=1000) == tickets(5)
