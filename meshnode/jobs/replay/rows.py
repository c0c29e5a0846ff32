"""Encodes a model request and its response as a row of the job's run.

    example      the request's JSON
    prediction   {"output": the generated text, "body" or "events": the response as it was sent}
    digest       a `RequestKey`

Secrets are replaced by their names, and put back for replay.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from channels.text import readable
from meshnode.account import Account
from meshnode.core.serialization import pack, unpack
from meshnode.core.sse import read_data
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import MeshError
from meshnode.evaluation.results import Row
from meshnode.evaluation.stored_row import packed_values, to_finished
from meshnode.models.request_types import Answer, Call, Usage
from meshnode.programs.tasks.result import TaskError
from meshnode.storage.runs import Finished
from meshnode.usage import Use

CACHED = b"cache "  # starts the caller of a request whose response the client will cache
MIN_SECRET_LENGTH = 6
#: The fields that lead to generated text, in a response or a stream event of any format.
_TEXT_FIELDS = (
    "choices", "message", "delta", "output", "content", "text", "refusal", "tool_calls", "function", "arguments",
    "partial_json", "candidates", "parts",
)  # fmt: skip


class RequestKey(NamedTuple):
    """Hashes of a request and of the part of the script that sent it; see `meshnode/jobs/startup`.

    is_cached: the client caches the response, so it expects all requests with this key to get the same one.
    """

    request: bytes
    caller: bytes
    is_cached: bool

    @classmethod
    def of(cls, call: Call, caller: bytes) -> RequestKey:
        """Return the key of a request. caller: its `x-meshnode-caller` header, or b""."""
        is_cached = caller.startswith(CACHED)
        request = blake2b(f"{call.form} {is_cached} {call.model!r} ".encode() + call.body, digest_size=24).digest()
        return cls(request, blake2b(caller, digest_size=8).digest(), is_cached)

    @property
    def digest(self) -> bytes:
        """The row's digest."""
        return self.request + self.caller


class RowCodec:
    """Converts between responses and rows. node: this node's name."""

    def __init__(self, secrets: Mapping[str, str], node: str) -> None:
        self._node = node
        self._placeholders: dict[str, str] = {}
        for name, value in sorted(secrets.items(), key=lambda item: -len(item[1])):
            if len(value) >= MIN_SECRET_LENGTH:
                for number, form in enumerate(dict.fromkeys([value, json.dumps(value)[1:-1]])):
                    self._placeholders[form] = f"<{'escaped ' * number}secret {name}>"

    def encode(
        self, call: Call, key: RequestKey, response: Answer | None, error: MeshError | None, seconds: float
    ) -> Finished:
        """Return a row with index 0. response: read to its end; None if the request failed."""
        prediction, failure, use = None, None, Use(readable(call.model))
        if response is not None:
            assert response.body is not None
            is_stream = call.stream and not response.body.lstrip().startswith(b"{")
            text = self.hide(response.body.decode(errors="surrogateescape"))
            output = "" if call.form == "embeddings" else self.hide(_output_of(response.body, is_stream))
            prediction = {"output": output, "events" if is_stream else "body": text}
            usage = response.usage or Usage()
            use.answered, use.prompt_tokens, use.completion_tokens = 1, usage.prompt, usage.completion
            use.priced, use.money = int(usage.money is not None), usage.money or 0
        if error is not None:
            failure = TaskError(type(error).__name__, readable(self.hide(hide_in_text(str(error)))), code=error.code)
            use.failed = 1
        example, account = self._example(call), Account([use])
        row = Row(0, 0.0, prediction, failure, self._node, seconds, example=example, at=time.time(), account=account)
        return to_finished(row, key.digest)

    def decode(self, row: Finished) -> Answer:
        """Return the response in a successful row."""
        prediction = unpack(packed_values(row)[1] or b"")
        text = prediction.get("events") or prediction["body"]
        for secret, placeholder in self._placeholders.items():
            text = text.replace(placeholder, secret)
        response = Answer(200, text.encode(errors="surrogateescape"), headers={"x-meshnode-cache": "replay"})
        return Answer(200, chunks=response.chunks, headers=response.headers) if "events" in prediction else response

    def _example(self, call: Call) -> bytes:
        text = self.hide(call.body.decode(errors="replace"))
        with suppress(ValueError, RecursionError, MeshError):
            return pack(json.loads(text))
        return pack(text)

    def hide(self, text: str) -> str:
        """Replace the job's secrets by their names."""
        for secret, placeholder in self._placeholders.items():
            text = text.replace(secret, placeholder)
        return text


def _output_of(body: bytes, is_stream: bool) -> str:
    """Return a response's generated text and tool arguments, for reading and searching."""
    parts: list[str] = []
    for data in read_data([body]) if is_stream else [body]:
        with suppress(msgspec.DecodeError, ValueError, RecursionError):
            payload = msgspec.json.decode(data, type=dict[str, Any])
            if not str(payload.get("type")).endswith(".done"):  # these events repeat the deltas
                parts += _strings(payload)
    return ("" if is_stream else "\n").join(parts)


def _strings(value: Any) -> Iterator[str]:
    if isinstance(value, str) and value:
        yield value
    elif isinstance(value, list):
        for item in value:
            yield from _strings(item)
    elif isinstance(value, dict):
        if value.get("type") == "tool_use" and value.get("input"):
            yield json.dumps(value["input"], ensure_ascii=False)
        for name in _TEXT_FIELDS:
            yield from _strings(value.get(name))
