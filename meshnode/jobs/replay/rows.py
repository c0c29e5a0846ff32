"""Encodes a model request and its response as a row of the job's run.

    example      the request's JSON
    prediction   {"output": the generated text, "body", "events" or "base64": the response as it was sent}, and where
                 they apply, "content_type", "headers", "masked" (the request's own values), "server", "upstreams",
                 "fingerprints", "checksum" and "unusable"
    digest       a `RequestKey`

Secrets are replaced by their names, and put back for replay. The checksum shows whether that restores the response.
"""

from __future__ import annotations

import json
import re
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple
from zlib import crc32

import msgspec

from channels.text import readable
from meshnode.account import Account
from meshnode.core.serialization import pack, unpack
from meshnode.core.sse import read_data
from meshnode.core.text.redaction import hide_in_text
from meshnode.detached.repointed_models import Fingerprints
from meshnode.errors import MeshError
from meshnode.evaluation.results import Row
from meshnode.evaluation.stored_row import packed_values, to_finished
from meshnode.jobs.replay.own_values import OwnValue
from meshnode.jobs.replay.recorded_response import RecordedResponse
from meshnode.jobs.replay.request_keys import LEGACY_DIGEST_BYTES, RequestKey
from meshnode.models.request_types import UNMETERED, Answer, Call, Usage
from meshnode.programs.tasks.result import TaskError
from meshnode.storage.runs import Finished
from meshnode.usage import Use

MIN_SECRET_LENGTH = 6
_PLACEHOLDER = re.compile(r"<(?:escaped )?secret \w+>")
_USAGE_HEADER = re.compile(r"(?!.*(?:limit|auth|key)).*(?:tokens|token-count|usage|cost|billed|model|compute-|latency)")
#: The fields that lead to generated text, in a response or a stream event of any format.
_TEXT_FIELDS = (
    "choices", "message", "delta", "output", "content", "text", "refusal", "tool_calls", "function", "arguments",
    "partial_json", "candidates", "parts",
)  # fmt: skip


class Recording(NamedTuple):
    """A successful row. values: those that its request masked. content_type: empty for JSON and server-sent events.

    server: see `Client`. upstreams: the models that may have given the response, if known.
    fingerprints: see `ReplacedServers`.
    """

    response: RecordedResponse
    content_type: str
    is_stream: bool
    values: list[OwnValue]
    server: str
    upstreams: Sequence[str]
    is_usable: bool
    headers: Mapping[str, str]
    fingerprints: Fingerprints

    def answer(self, body: bytes) -> Answer:
        """Return the response for a client, with this body."""
        headers = {**self.headers, "x-meshnode-cache": "replay"}
        headers |= {"content-type": self.content_type} if self.content_type else {}
        response = Answer(200, body, headers=headers)
        return Answer(200, chunks=response.chunks, headers=headers) if self.is_stream else response


class RowCodec:
    """Converts between responses and rows. node: this node's name."""

    def __init__(self, secrets: Mapping[str, str], node: str) -> None:
        self._node = node
        self._placeholders: dict[str, str] = {}
        for name, value in sorted(secrets.items(), key=lambda item: -len(item[1])):
            self.add_secret(name, value)

    def add_secret(self, name: str, value: str) -> None:
        """Replace a value by its name from now on."""
        if len(value) >= MIN_SECRET_LENGTH:
            for number, form in enumerate(dict.fromkeys([value, json.dumps(value)[1:-1]])):
                self._placeholders[form] = f"<{'escaped ' * number}secret {name}>"

    def add_unless_hidden(self, name: str, value: str) -> None:
        """Like `add_secret`, but a value that is already hidden keeps its name."""
        if self.hide(value) == value:
            self.add_secret(name, value)

    def encode(
        self,
        key: RequestKey,
        upstreams: list[str],
        response: Answer | None,
        error: MeshError | None,
        seconds: float,
        fingerprints: Fingerprints | None = None,
    ) -> Finished:
        """Return a row with index 0. response: read to its end; None if the request failed."""
        call = key.call
        prediction, failure, use = None, None, Use(readable(call.model))
        if response is not None:
            values = [[self.hide(kind), self.hide(text)] for kind, text in key.values]
            headers = {name: self.hide(value) for name, value in response.headers.items() if _USAGE_HEADER.match(name)}
            extras = {
                "masked": values,
                "headers": headers,
                "server": self.hide(key.server),
                "upstreams": upstreams,
                "fingerprints": fingerprints,
            }
            prediction = self._prediction(call, response) | {name: value for name, value in extras.items() if value}
            if _has_placeholder(prediction):
                prediction["checksum"] = crc32(response.body or b"")
            if call.form not in UNMETERED and not self._response(prediction).is_usable():
                prediction["unusable"] = True
            usage = response.usage or Usage()
            use.answered, use.prompt_tokens, use.completion_tokens = 1, usage.prompt, usage.completion
            use.priced, use.money = int(usage.money is not None), usage.money or 0
        if error is not None:
            failure = TaskError(type(error).__name__, readable(self.hide(hide_in_text(str(error)))), code=error.code)
            use.failed = 1
        example, account = self._example(call), Account([use])
        row = Row(0, 0.0, prediction, failure, self._node, seconds, example=example, at=time.time(), account=account)
        return to_finished(row, key.digest)

    def _prediction(self, call: Call, response: Answer) -> dict[str, Any]:
        assert response.body is not None
        body, content_type = response.body, response.headers.get("content-type", "")
        text, is_events = body.decode(errors="surrogateescape"), content_type.startswith("text/event-stream")
        if content_type and not is_events and not content_type.startswith("application/json"):
            field, stored = "events" if call.stream else "body", self.hide(text)
            if not content_type.startswith("text/") and "json" not in content_type:
                # A secret cannot be cut out from under a checksum, so such a response is not stored.
                field, stored = "base64", b64encode(body).decode() if stored == text else ""
            return {"output": "", field: stored, "content_type": content_type}
        is_stream = (call.stream or is_events) and not body.lstrip().startswith((b"{", b"["))
        output = "" if call.form == "embeddings" else self.hide(_output_of(body, is_stream))
        return {"output": output, "events" if is_stream else "body": self.hide(text)}

    def decode(self, row: Finished) -> Recording:
        """Return the response in a successful row."""
        prediction = unpack(packed_values(row)[1] or b"")
        response, field = self._response(prediction), prediction.get
        values = [OwnValue(kind, self._reveal(text)) for kind, text in field("masked", ())]
        is_usable = response.is_usable() if len(row.digest) == LEGACY_DIGEST_BYTES else "unusable" not in prediction
        if _has_placeholder(prediction):  # a secret may have another value by now
            is_usable &= field("checksum") == crc32(response.body)
        headers = {name: self._reveal(value) for name, value in field("headers", {}).items()}
        origin = field("server", ""), field("upstreams", ())
        return Recording(
            response,
            field("content_type", ""),
            "events" in prediction,
            values,
            *origin,
            is_usable,
            headers,
            field("fingerprints", {}),
        )

    def _response(self, prediction: Mapping[str, Any]) -> RecordedResponse:
        if "base64" in prediction:
            return RecordedResponse(b64decode(prediction["base64"]), "binary")
        field = "events" if "events" in prediction else "body"
        body = self._reveal(prediction[field]).encode(errors="surrogateescape")
        return RecordedResponse(body, "events" if field == "events" and "content_type" not in prediction else "body")

    def request_of(self, row: Finished) -> str:
        """Return a row's request as JSON, without secrets."""
        example = unpack(packed_values(row)[0])
        return example if isinstance(example, str) else json.dumps(example)

    def _reveal(self, text: str) -> str:
        for secret, placeholder in self._placeholders.items():
            text = text.replace(placeholder, secret)
        return text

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


def _has_placeholder(prediction: Mapping[str, Any]) -> bool:
    return _PLACEHOLDER.search(prediction.get("body") or prediction.get("events", "")) is not None


def _output_of(body: bytes, is_stream: bool) -> str:
    """Return a response's generated text and tool arguments, for reading and searching."""
    parts: list[str] = []
    documents = read_data([body]) if is_stream else [body]
    for data in documents:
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
