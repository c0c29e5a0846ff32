"""Canned buffered and streamed responses in each API format, following the vendors' documentation."""

from __future__ import annotations

import base64
import json
import struct
from typing import Any

from tests.meshnode.models.stub import RecordedRequest, Write, completion, events, streamed, whole

WORDS = ("Hel", "lo!")
TEXT = "".join(WORDS)


async def vendor_response(request: RecordedRequest, write: Write) -> None:
    """Respond in the requested API format."""
    api_format = request.path.removeprefix("/v1/")
    response_body, stream = ANSWERS[api_format]
    await (stream if request.json.get("stream") else response_body)(request, write)


async def _embed(request: RecordedRequest, write: Write) -> None:
    texts = request.json["input"]
    texts = [texts] if isinstance(texts, str) else texts
    vectors: list[Any] = [[float(len(text)), 1.0] for text in texts]
    if request.json.get("encoding_format") == "base64":
        vectors = [base64.b64encode(struct.pack("<2f", *vector)).decode() for vector in vectors]
    data = [{"object": "embedding", "index": index, "embedding": vector} for index, vector in enumerate(vectors)]
    usage = {"prompt_tokens": 2, "total_tokens": 2}
    await whole(200, {"object": "list", "model": "tiny", "data": data, "usage": usage})(request, write)


def named(*payloads: dict[str, Any], end: bytes = b"0\r\n\r\n") -> Any:
    """Respond with events named after their type, as in the Messages and Responses APIs."""
    return events(*(f"{json.dumps(one)}\nevent: {one['type']}" for one in payloads), end=end)


_PART = {"type": "output_text", "text": TEXT, "annotations": []}
_ITEM = {"id": "m1", "type": "message", "role": "assistant", "status": "completed", "content": [_PART]}
_TOKENS = {"input_tokens": 9, "output_tokens": 2}
_RESPONSE = {
    "id": "r1",
    "object": "response",
    "created_at": 1,
    "status": "completed",
    "model": "tiny",
    "output": [_ITEM],
    "parallel_tool_calls": True,
    "tool_choice": "auto",
    "tools": [],
    "usage": {**_TOKENS, "total_tokens": 11, "input_tokens_details": {"cached_tokens": 0},
              "output_tokens_details": {"reasoning_tokens": 0}},
}  # fmt: skip
_PLACE = {"item_id": "m1", "output_index": 0, "content_index": 0}
_TEXT = {"type": "text", "text": TEXT}
_MESSAGE = {"id": "m1", "type": "message", "role": "assistant", "model": "tiny", "stop_sequence": None}
STREAMED_MESSAGE: list[dict[str, Any]] = [
    {"type": "message_start", "message": {**_MESSAGE, "content": [], "stop_reason": None, "usage": _TOKENS}},
    {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
    *({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": word}} for word in WORDS),
    {"type": "content_block_stop", "index": 0},
    {"type": "message_delta", "delta": {"stop_reason": "end_turn", "stop_sequence": None}, "usage": _TOKENS},
    {"type": "message_stop"},
]

ANSWERS: dict[str, tuple[Any, Any]] = {
    "chat/completions": (completion(TEXT), streamed(*WORDS)),
    "embeddings": (_embed, None),
    "responses": (
        whole(200, _RESPONSE),
        named(
            {"type": "response.created", "sequence_number": 0, "response": {**_RESPONSE, "output": []}},
            *(
                {"type": "response.output_text.delta", "sequence_number": at, "delta": word, "logprobs": [], **_PLACE}
                for at, word in enumerate(WORDS, 1)
            ),
            {"type": "response.completed", "sequence_number": 9, "response": _RESPONSE},
        ),
    ),
    "messages": (
        whole(200, {**_MESSAGE, "content": [_TEXT], "stop_reason": "end_turn", "usage": _TOKENS}),
        named(*STREAMED_MESSAGE),
    ),
}  # fmt: skip
