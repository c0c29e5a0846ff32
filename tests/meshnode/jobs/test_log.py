"""The log survives any chunking, hides secrets, and stays bounded."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.jobs import log as logs
from meshnode.jobs import parts
from meshnode.jobs.api import follow_log
from meshnode.jobs.log import JobLog
from meshnode.jobs.reader import JobReader
from meshnode.storage.copies import Delta, Part

SECRET = "correct horse 42"


class Stored:
    """A log with the parts that it has produced."""

    def __init__(self):
        self.log, self.parts = JobLog(), {}
        self.reader = JobReader("run", self.read)

    def flush(self, is_final=False):
        while pages := self.log.take_parts(is_final=is_final):
            self.parts |= {page.number: page.data for page in pages}
        self.parts[parts.STATE] = parts.json_part(0, parts.JobState(log_bytes=self.log.size)).data

    async def read(self, _section, after):
        return Delta(parts=[Part(number, self.parts[number]) for number in sorted(self.parts) if number > after][:1])

    async def text(self):
        return "".join([text async for text in follow_log(self.reader)])


@given(st.lists(st.sampled_from(["é", "✓", "\n", "\r", " ", "corr", SECRET]), max_size=30), st.data())
async def test_a_secret_is_hidden_wherever_the_output_is_cut(words, data):
    stored, text = Stored(), "".join(words)
    stored.log.hide([SECRET])
    output = text.encode()
    while output:
        length = data.draw(st.integers(1, 9))
        stored.log.add_output(output[:length])
        output = output[length:]
        for _ in range(data.draw(st.integers(0, 2))):
            stored.flush()
    stored.flush(is_final=True)
    assert await stored.text() == text.replace(SECRET, "[hidden]")


async def test_the_start_of_another_secret_does_not_split_one():
    stored = Stored()
    stored.log.hide([SECRET, "42 other"])
    for piece in (SECRET + " ", "more"):
        stored.log.add_output(piece.encode())
        stored.flush()
        stored.flush()
    stored.flush(is_final=True)
    assert await stored.text() == "[hidden] more"


@pytest.mark.slow
async def test_a_flood_of_a_repetitive_secret_does_not_stall_the_log():
    stored = Stored()
    stored.log.hide(["aaaa"])
    stored.log.add_output(b"a" * (logs.BATCH + 4) + b" the end")
    stored.flush(is_final=True)
    assert (await stored.text()).endswith(" the end")


async def test_an_incomplete_line_appears_once_the_output_pauses():
    stored = Stored()
    stored.log.add_output(b"done\nloading \xff...")
    for _ in range(2):
        stored.flush()
    assert await stored.text() == "done\nloading \ufffd..."


async def test_a_later_attempt_continues_the_log():
    stored = Stored()
    stored.log.add_output("é".encode() * logs.PAGE_BYTES + b"!")
    stored.flush(is_final=True)
    stored.log = JobLog(stored.log.size, await stored.reader.log_page(2))
    stored.log.add_note("attempt 2")
    stored.flush()
    assert await stored.text() == "é" * logs.PAGE_BYTES + "!\n[meshnode: attempt 2]\n"
    assert (await stored.reader.log(-3)).text == "2]\n"


async def test_a_long_log_keeps_its_start_and_end(monkeypatch):
    monkeypatch.setattr(logs, "HEAD_PAGES", 1)
    monkeypatch.setattr(logs, "TAIL_PAGES", 2)
    stored = Stored()
    for number in range(60):
        stored.log.add_output(f"{number} {'✓' * 2000}\n".encode())
        stored.flush()
    head, _, tail = (await stored.text()).partition("bytes omitted from a long log")
    assert (head[:3], tail.splitlines()[-1][:4], len(stored.parts)) == ("0 ✓", "59 ✓", 4)


@pytest.mark.parametrize("line", [b"x" * 99 + b"\n", b"x" * 100], ids=["lines", "one line"])
async def test_a_flood_takes_bounded_memory(monkeypatch, line):
    monkeypatch.setattr(logs, "MAX_PENDING", 1000)
    stored = Stored()
    for _ in range(1000):
        stored.log.add_output(line)
    stored.log.add_output(b"the end")
    stored.flush(is_final=True)
    text = await stored.text()
    assert len(text) < 1100
    assert "output omitted" in text
    assert text.endswith("the end")
