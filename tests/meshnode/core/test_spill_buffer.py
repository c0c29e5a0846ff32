"""The spill buffer: order, bounded memory, and a temporary file that cannot be written."""

import random
import tempfile

import pytest

from meshnode.core.spill_buffer import SpillBuffer


@pytest.mark.parametrize("seed", range(5))
def test_items_put_in_any_order_are_taken_in_order(seed):
    rng, buffer, taken = random.Random(seed), SpillBuffer(str.encode, bytes.decode, 20), []
    for index in sorted(range(2000), key=lambda index: index + rng.paretovariate(0.5)):
        buffer.put(index, str(index))
        while buffer.has_next and rng.random() < 0.9:
            taken.append(buffer.take())
    while buffer:
        taken.append(buffer.take())
    assert taken == [str(index) for index in range(2000)]


def test_memory_stays_bounded_while_filling_and_emptying():
    buffer = SpillBuffer(str.encode, bytes.decode, 20)
    for index in range(1000):
        buffer.append(str(index))
        assert len(buffer.in_memory) <= 20
    for index in range(1000):
        assert buffer.take() == str(index)
        assert len(buffer.in_memory) <= 40
    assert not buffer.has_next


def test_full_disk_loses_nothing_and_tells_the_producer_to_wait(monkeypatch):
    buffer = SpillBuffer(str.encode, bytes.decode, 4)
    for index in range(10):
        buffer.append(str(index))
    assert not buffer.is_full
    monkeypatch.setattr(buffer._file, "write", lambda data: len(data) // 2)
    for index in range(10, 20):
        buffer.append(str(index))
    assert buffer.is_full
    assert [buffer.take() for _ in range(20)] == [str(index) for index in range(20)]
    assert not buffer.is_full


def test_file_has_no_name(monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    buffer = SpillBuffer(str.encode, bytes.decode, 1)
    for text in "abc":
        buffer.append(text)
    assert len(buffer.in_memory) == 1
    assert list(tmp_path.iterdir()) == []
