"""JSON encoding of user values, including lone surrogates."""

from __future__ import annotations

import json
from datetime import date
from typing import Any

import msgspec
import pytest

from meshnode.core.text.json_text import from_json, to_json

LONE_SURROGATE = "half an emoji: \ud83d"


def test_lone_surrogates_round_trip() -> None:
    value = {LONE_SURROGATE: [LONE_SURROGATE, "ganz: 🙂 ü"], "n": 1.5}
    data = to_json(value)
    assert rb"half an emoji: \ud83d" in data
    assert from_json(data) == json.loads(data) == value


def test_the_surrogate_fallback_encodes_other_values_identically() -> None:
    value = {"day": date(2026, 1, 2), "bytes": b"abc", "nan": float("nan"), "odd": {1j}, 3: None}
    assert json.loads(to_json({**value, "half": LONE_SURROGATE}, str)) == {
        **json.loads(to_json(value, str)),
        "half": LONE_SURROGATE,
    }


def test_wrong_types_and_invalid_json_are_rejected() -> None:
    assert from_json(rb'{"a": "\ud83d"}', dict[str, str]) == {"a": "\ud83d"}
    with pytest.raises(msgspec.ValidationError):
        from_json(rb'["\ud83d"]', dict[str, Any])
    for bad in (b'{"a": ', rb'{"a": "\ud83d', rb'["\ud83d", NaN]', b""):
        with pytest.raises(msgspec.DecodeError):
            from_json(bad)
