"""Only what an attempt made up is masked, and a response is adapted to it or not replayed."""

import base64
import json
import random
import time
import uuid
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path

import pytest

from meshnode.jobs.replay.own_values import OwnValue, OwnValues
from meshnode.jobs.replay.recorded_response import RecordedResponse
from meshnode.jobs.replay.request_keys import essential_body
from tests.meshnode.models.stub import chunk

OLD, NEW = "3f9a1c7e-52b4-4d08-9c61-7be0a4d2f815", "b81d06f4-e97a-4c35-8a20-15cd93e6b7a9"


def masked(own, text):
    return [value.text for value in own.mask(json.dumps(text).encode())[1]]


def test_no_form_of_the_current_time_is_masked():
    own, now = OwnValues({}), datetime.now(UTC)
    tokyo = now.astimezone(timezone(timedelta(hours=9)))
    for text in (now.isoformat(), str(now)[:19], str(now.date()), tokyo.isoformat(), time.ctime(), str(time.time())):
        assert masked(own, f"It is {text}.") == []


def test_data_that_looks_like_an_own_value_is_not_masked():
    own = OwnValues({"project": Path("/jobs/run-1")})
    own.add_code(OLD)
    for text in (NEW, OLD[:7], "/jobs/run-12/a", "9" * 30):
        assert masked(own, text) == []


def test_codes_are_found_within_words_shortened_and_without_dashes():
    own = OwnValues({})
    own.add_code(OLD)
    forms = [OLD, OLD[:8], OLD.upper(), uuid.UUID(OLD).hex, uuid.UUID(OLD).hex[:24]]
    assert masked(own, "".join(f"\nid{form}_x" for form in forms)) == forms


def test_a_repeated_code_differs_from_two_codes():
    own = OwnValues({})
    own.add_code(OLD)
    own.add_code(NEW)
    same, swapped, other = (own.mask(f"{a} {b}".encode())[0] for a, b in ((OLD, NEW), (NEW, OLD), (OLD, OLD)))
    assert same == swapped != other


def test_masking_loses_nothing_of_any_body():
    generator, own = random.Random(1), OwnValues({"tmp": Path("/t/a")})
    own.add_code(OLD)
    pieces = [OLD, OLD[:9], "/t/a", "0", " ", "://", "-", "é"]
    for _ in range(500):
        body = "".join(generator.choices(pieces, k=6))
        text, values = own.mask(body.encode())
        parts = text.decode().split("\0")
        parts[1::2] = [value.text for value in values]
        assert "".join(parts) == body


def test_only_fields_that_cannot_change_the_answer_are_ignored():
    def key(block=(), **fields):
        content = [{"type": "text", "text": "hi", **dict(block)}]
        return essential_body(json.dumps({**fields, "messages": [{"role": "user", "content": content}]}).encode())

    assert key() == key(user="a", metadata={"b": 1}, service_tier="flex", prompt_cache_key="c")
    assert key() == key({"cache_control": {"type": "ephemeral", "ttl": "1h"}})
    assert len({key(), key(seed=1), key(store=False), key({"user": "a"}), key(tools=[{"metadata": 1}])}) == 5


def sse(*payloads):
    return RecordedResponse("".join(f"data: {json.dumps(one)}\n\n" for one in payloads).encode(), "events")


def body(*payloads):
    return RecordedResponse("\n".join(map(json.dumps, payloads)).encode(), "body")


def aws(*texts):
    inner = (base64.b64encode(json.dumps({"delta": {"text": text}}).encode()).decode() for text in texts)
    payloads = (json.dumps({"bytes": one}).encode() for one in inner)
    frames = ((len(one) + 16).to_bytes(4) + bytes(8) + one + bytes(4) for one in payloads)
    return RecordedResponse(b"".join(frames), "binary")


def adapted(response, old=OLD, new=NEW, kind="code 36"):
    return response.with_values([OwnValue(kind, old)], [OwnValue(kind, new)], new.encode())


def test_a_value_is_replaced_wherever_a_stream_splits_it():
    generator, text = random.Random(2), f"é {OLD} and {OLD.upper()}{OLD}"
    for _ in range(50):
        cuts = [0, *sorted(generator.choices(range(len(text)), k=12)), len(text)]
        pieces = [text[start:end] for start, end in zip(cuts, cuts[1:], strict=False)]  # noqa: RUF007
        events = [json.loads(one[6:]) for one in adapted(sse(*map(chunk, pieces))).split(b"\n\n")[:-1]]
        lines = map(json.loads, adapted(body(*({"response": piece} for piece in pieces))).splitlines())
        assert "".join(one["choices"][0]["delta"]["content"] for one in events) == f"é {NEW} and {NEW.upper()}{NEW}"
        assert "".join(one["response"] for one in lines) == f"é {NEW} and {NEW.upper()}{NEW}"


@pytest.mark.parametrize(
    "response",
    [
        body({"text": OLD[::-1]}),
        body({"text": f"it ends in {OLD[-12:]}"}),
        body({"content": [{"type": "thinking", "thinking": OLD, "signature": "s"}]}),
        aws(OLD[:3], OLD[3:]),
        RecordedResponse(b"\xff" * 20, "binary"),
    ],
)
def test_a_response_that_cannot_be_adapted_is_not_replayed(response):
    assert adapted(response) is None


def test_a_response_that_quotes_no_value_is_replayed_unchanged():
    for response in (body({"text": "plain"}), aws("plain", "text")):
        assert adapted(response) == response.body


def choice(**message):
    return {
        "id": "c",
        "choices": [{"index": 0, "finish_reason": "length", "message": {"role": "assistant", **message}}],
    }


@pytest.mark.parametrize(
    ("usable", "unusable"),
    [
        (body(choice(content="a")), body(choice(content=None, reasoning_content="hm", annotations=[]))),
        (body(choice(tool_calls=[{"function": {"name": "f"}}])), body({"choices": [], "usage": {"total": 1}})),
        (body(choice(refusal="no")), body({"error": {"message": "busy"}})),
        (sse(chunk("a"), chunk()), sse(chunk(""), chunk())),
        (body({"status": "queued", "output": []}), body({"instructions": "a", "output": [{"type": "reasoning"}]})),
        (body({"content": [{"text": "a"}]}), body({"type": "message", "content": [], "stop_reason": "end_turn"})),
        (body({"output": {"message": {"content": [{"text": "a"}]}}}), body({"output": {"message": {"content": []}}})),
        (body({"message": {"content": "a"}, "done": True}), body({"message": {"content": ""}, "eval_count": 1})),
        (body({"response": "a"}, {"response": "", "done": True}), body({"response": "a", "done": False})),
        (body({"embeddings": [[0.0]]}), body({"embeddings": []})),
        (body([{"generated_text": "a"}]), body([{"generated_text": ""}])),
        (body({"text": "a", "finish_reason": "COMPLETE"}), body({"candidates": [{"finishReason": "SAFETY"}]})),
        (body({"unheard_of": 0}), body({})),
        (RecordedResponse(b"plain", "body"), RecordedResponse(b"<html>", "body")),
        (aws("a"), RecordedResponse(b"", "binary")),
    ],
)
def test_a_response_needs_an_answer_in_any_format(usable, unusable):
    assert (usable.is_usable(), unusable.is_usable()) == (True, False)


def test_a_path_matches_the_same_file_in_another_attempts_folder():
    one, other = (OwnValues({"project": Path(path)}).mask(f"{path}/a.txt".encode()) for path in ("/x/1", "/y/22"))
    assert one[0] == other[0]
    assert b"/y/22/a.txt" in body({"text": "/x/1/a.txt"}).with_values(one[1], other[1], b"/y/22/a.txt")
