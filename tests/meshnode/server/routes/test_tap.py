"""Filters of `meshnode tap`, and what a slow reader gets."""

from __future__ import annotations

import asyncio
import json

import pytest

from meshnode.cli.monitoring.tap import readable
from meshnode.core.tracing import Span
from meshnode.errors import InvalidInput
from meshnode.server.routes.tap import _put_variables
from meshnode.server.status.peer_handlers import MAX_BUFFERED_SPANS, matcher, own_spans
from meshnode.state import watch
from tests.meshnode.server.standin import PATIENCE_S, StandIn

SPAN = Span("f" * 32, "a" * 16, "", "evaluate qa", "host-a", 0, 0.5, "overloaded", {"peer": "host-b"})


@pytest.mark.parametrize("text", ["", "QA", "evaluate host-a", "peer=host-b", "ffff", "error", "slow>0.4", "error qa"])
def test_filter_matches_when_all_words_match(text: str) -> None:
    assert matcher(text)(SPAN)


@pytest.mark.parametrize("text", ["host-c", "evaluate host-c", "slow>0.6", "peer=host-a"])
def test_filter_fails_when_one_word_does_not_match(text: str) -> None:
    assert not matcher(text)(SPAN)


def test_invalid_filter_is_rejected() -> None:
    for text in ("slow>soon", "x" * 300):
        with pytest.raises(InvalidInput):
            matcher(text)


async def test_slow_reader_gets_a_dropped_count() -> None:
    node = StandIn()
    assert node.spans is not None
    stream = own_spans(node, lambda span: True)
    first = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    span = node.spans.begin("x")
    assert span is not None
    for _ in range(MAX_BUFFERED_SPANS + 5):
        node.spans.record(span, 0.0, "")
    batch = await first
    assert (len(batch.spans), batch.dropped) == (MAX_BUFFERED_SPANS, 5)
    await stream.aclose()
    assert node.spans._listeners == []


async def test_missed_changes_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "MAX_WAITING_BYTES", 1)
    node = StandIn()
    await node.variables.register("n", int, 0)
    lines: asyncio.Queue[bytes] = asyncio.Queue()
    following = asyncio.create_task(_put_variables(node, lines))
    await asyncio.sleep(0)
    for value in (1, 2, 3):  # without a pause: only the last is still there to be read
        await node.variables.set("n", value)
    event = json.loads(await asyncio.wait_for(lines.get(), PATIENCE_S))
    following.cancel()
    assert (event["text"].partition(" (")[0], len(event["missed"])) == ("n set: 3 by node-a", 2)
    assert "missed changes in versions" in readable(event)


def test_span_is_formatted_as_one_line() -> None:
    line = {"kind": "span", **{field: getattr(SPAN, field) for field in SPAN.__struct_fields__}}
    assert "host-a" in readable(line)
    assert "500.00 ms  evaluate qa  overloaded  peer=host-b" in readable(line)
