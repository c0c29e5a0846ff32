"""JSON of users' values: what msgspec writes and reads, and half an emoji besides."""

from __future__ import annotations

import json
from datetime import date
from typing import Any

import msgspec
import pytest

from meshnode.core.text.json_text import from_json, to_json

HALF = "half an emoji: \ud83d"


def test_half_an_emoji_goes_through_json_and_back() -> None:
    value = {HALF: [HALF, "ganz: 🙂 ü"], "n": 1.5}
    data = to_json(value)
    assert rb"half an emoji: \ud83d" in data
    assert from_json(data) == json.loads(data) == value


def test_all_else_looks_the_same_beside_it() -> None:
    value = {"day": date(2026, 1, 2), "bytes": b"abc", "nan": float("nan"), "odd": {1j}, 3: None}
    assert json.loads(to_json({**value, "half": HALF}, str)) == {**json.loads(to_json(value, str)), "half": HALF}


def test_a_kind_is_checked_and_what_is_no_json_is_refused() -> None:
    assert from_json(rb'{"a": "\ud83d"}', dict[str, str]) == {"a": "\ud83d"}
    with pytest.raises(msgspec.ValidationError):
        from_json(rb'["\ud83d"]', dict[str, Any])
    for bad in (b'{"a": ', rb'{"a": "\ud83d', rb'["\ud83d", NaN]', b""):
        with pytest.raises(msgspec.DecodeError):
            from_json(bad)
