"""Distinct model calls of the same size."""

from __future__ import annotations

import json

from meshnode.models.request_types import Call, Origin

BODY = json.dumps({"model": "gpt", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 100}).encode()


def call(number: int = 0, **origin: str) -> Call:
    return Call("gpt", "chat", BODY.replace(b"hi", str(number).encode()), origin=Origin(**origin))
