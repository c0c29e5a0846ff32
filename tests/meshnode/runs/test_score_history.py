"""The stored scores and prompts of jobs and DSPy sessions, and the display of a job's rows."""

import json
import random

import pytest

from meshnode.evaluation.request_rows import split_request
from meshnode.evaluation.results import Row
from meshnode.runs import score_history
from meshnode.runs.score_history import ScoreHistory, ScoreRecorder
from meshnode.storage.runs import Checkpoint


def report(score, examples=40, text="Be brief.", at=1.0):
    return json.dumps({"score": score, "examples": examples, "at": at, "instructions": {"predict": text}}).encode()


def test_a_lucky_minibatch_is_not_the_best():
    recorder = ScoreRecorder(None)
    recorder.add([report(50), report(100, examples=3), report(60, text="Better."), report(55)], str)
    assert recorder.history.summary() == {"score": 60, "score_examples": 40}
    assert recorder.history.prompts[recorder.history.best.prompt] == {"predict": "Better."}


def test_a_later_attempt_adds_only_what_is_new():
    first = ScoreRecorder(None)
    first.add([report(50, at=1), report(50, at=2), report(60, at=3)], str)
    second = ScoreRecorder(first.history.checkpoint())
    assert not second.add([report(60, at=11), report(50, at=12), report(50, at=13)], str)
    assert second.add([report(50, at=14)], str)
    assert [one.at for one in second.history.evaluations] == [1, 2, 3, 14]


@pytest.mark.parametrize(("limit", "value"), [("MAX_EVALUATIONS", 10), ("MAX_TOTAL_CHARACTERS", 100)])
def test_a_long_history_keeps_its_largest_best_and_last_evaluations(monkeypatch, limit, value):
    monkeypatch.setattr(score_history, limit, value)
    recorder = ScoreRecorder(None)
    for number in range(100):
        recorder.add([report(100 - number, 40 if number % 20 == 0 else 3, f"{number:03}", at=number)], str)
    history = ScoreHistory.load(recorder.history.checkpoint())
    assert [one.at for one in history.evaluations] == [0, 1, 2, 3, 4, 20, 40, 60, 80, 99]
    assert (len(history.prompts), history.is_trimmed) == (10, True)


def test_instructions_are_redacted_before_they_are_cut(monkeypatch):
    monkeypatch.setattr(score_history, "MAX_PROMPT_CHARACTERS", 12)
    recorder = ScoreRecorder(None)
    recorder.add([report(1, text="Use secret-value, and more")], lambda text: text.replace("secret-value", "***"))
    assert list(recorder.history.prompts.values()) == [{"predict": "Use ***, an…"}]


def test_damaged_reports_are_skipped():
    rng, recorder = random.Random(0), ScoreRecorder(None)
    assert not recorder.add([b"", b"[]", b"\xff", report(float("nan")), report(1, 0), report(1, 2**70)], str)
    for _ in range(500):
        line = bytearray(report(50))
        line[rng.randrange(len(line))] = rng.randrange(256)
        recorder.add([bytes(line)], str)
    assert ScoreHistory.load(recorder.history.checkpoint()) == recorder.history
    assert ScoreHistory.load(Checkpoint(0, b"\x00")) == ScoreHistory()


@pytest.mark.parametrize(
    ("request_", "shown"),
    [
        ({"messages": [{"role": "system", "content": "Rules"}, {"role": "user", "content": "Hi"}]}, "Hi"),
        ({"messages": [{"role": "user", "content": [{"type": "text", "text": "Hi"}]}]}, "Hi"),
        ({"contents": [{"parts": [{"text": "Hi"}]}]}, "Hi"),
        ({"input": "Hi"}, "Hi"),
        ({"input": [1, 2]}, [1, 2]),
        ({"messages": []}, {"messages": []}),
        ("not JSON", "not JSON"),
    ],
)
def test_a_request_is_shown_by_its_last_message(request_, shown):
    assert split_request(Row(0, 0.0, {"output": "Hello"}, example=request_))[::2] == (shown, "Hello")
