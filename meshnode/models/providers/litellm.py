"""Provider for Bedrock, Vertex AI and the other vendors that LiteLLM supports. Needs the `litellm` extra.

LiteLLM only translates and sends. Retries, caching, timeouts and accounting remain the gateway's.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Collection, Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from meshnode.core.config.models import ModelSettings
from meshnode.core.sse import DONE_EVENT
from meshnode.errors import ConfigError, MeshTimeout
from meshnode.models.endpoints.billable import mark_reached
from meshnode.models.http_client import UpstreamResponse
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.providers.http_responses import buffered_response, includes_usage, streamed_response
from meshnode.models.request_types import Answer, Call, Form
from meshnode.models.responses.usage_types import FLEX_QUEUE_S
from meshnode.models.translation.content import address_of, file_url, messages_of, parts_of, without
from meshnode.models.translation.failures import generation_failed, reading_request
from meshnode.models.translation.fields import CHAT_TO_LITELLM, unsupported
from meshnode.models.translation.stream import event_of


class LiteLLM:
    """Provider that calls the LiteLLM library, which is imported on the first request."""

    extended_chat = True
    forms: Collection[Form] = ("chat", "embeddings")

    def __init__(self, settings: ModelSettings, key: str | None) -> None:
        if find_spec("litellm") is None:
            raise ConfigError("api 'litellm' needs an extra: pip install 'meshnode[litellm]'")
        if "/" not in (settings.model or ""):
            raise ConfigError("api 'litellm' needs a model with its provider, as in model = \"bedrock/MODEL-ID\"")
        self._library: Any = None
        self._timeout_s = settings.timeout_s
        self._options = {"model": settings.model, "api_base": settings.base, "api_key": key, "max_retries": 0}

    async def generate(self, call: Call) -> Answer:
        """Return a complete response."""
        return buffered_response(await self._send(call))

    async def stream(self, call: Call) -> Answer:
        """Return a streamed response."""
        return await streamed_response(await self._send(call), show_usage=includes_usage(call))

    async def embed(self, call: Call) -> Answer:
        """Return embeddings for the input texts."""
        return await self.generate(call)

    async def aclose(self) -> None:
        """Do nothing, because LiteLLM's connections belong to the process."""

    async def _send(self, call: Call) -> UpstreamResponse:
        mark_reached(a_model=False)
        flex_queue_s = FLEX_QUEUE_S if call.tier == "flex" else 0.0
        timeout_s = self._timeout_s + flex_queue_s
        arguments = _arguments(call) | self._options | {"timeout": timeout_s}
        if not call.tier:  # LiteLLM rejects the field for vendors without tiers
            arguments.pop("service_tier", None)
        if self._library is None:
            self._library = await asyncio.to_thread(_import_litellm)
        send = self._library.aembedding if call.form == "embeddings" else self._library.acompletion
        mark_reached(a_model=True)
        try:
            result = await send(**arguments)
        except self._library.Timeout:
            raise MeshTimeout("the model server did not respond in time") from None
        except Exception as error:
            fields = _error_fields(error)
            headers = getattr(error, "litellm_response_headers", None) or {}
            return UpstreamResponse(fields["code"], dict(headers), encode({"error": fields}), None)
        if call.stream:
            return UpstreamResponse(200, {}, None, _EventStream(result))
        return UpstreamResponse(200, {}, result.model_dump_json(warnings=False).encode(), None)


def _import_litellm() -> Any:
    os.environ.setdefault("LITELLM_LOCAL_MODEL_COST_MAP", "True")  # otherwise the import downloads a price list
    os.environ.setdefault("LITELLM_MODE", "PRODUCTION")  # otherwise it loads a .env file
    library: Any = import_module("litellm")
    library.suppress_debug_info = True
    return library


def _error_fields(error: Exception) -> dict[str, Any]:
    status = getattr(error, "status_code", None)
    code = status if isinstance(status, int) and 400 <= status < 600 else 500
    return {"message": str(error).partition("\nTraceback")[0], "type": type(error).__name__, "code": code}


@reading_request()
def _arguments(call: Call) -> dict[str, Any]:
    """Return LiteLLM's keyword arguments. These also select servers and credentials, so only listed fields pass."""
    arguments = CHAT_TO_LITELLM.apply(object_of(call.body))
    for name in sorted(arguments.keys() - CHAT_TO_LITELLM.copied):
        raise unsupported(name)
    if call.form == "embeddings":
        if arguments.get("encoding_format") in ("base64", "float"):
            del arguments["encoding_format"]  # few vendors have it, and OpenAI's SDK accepts floats either way
        return arguments
    if any(tool["type"] != "function" for tool in arguments.get("tools", ())):
        raise unsupported("tools", "a tool that is not a function")
    for message in messages_of(arguments):
        for part in parts_of(message.get("content")):
            _require_inline(part)
        if "thinking_blocks" in message:
            message["thinking_blocks"] = [without(block, ["index"]) for block in message["thinking_blocks"] or ()]
    return arguments | ({"stream": True, "stream_options": {"include_usage": True}} if call.stream else {})


def _require_inline(part: Mapping[str, Any]) -> None:
    """Reject media by reference, which LiteLLM would download with this node's network access and credentials."""
    if part["type"] not in ("text", "refusal", "input_audio", "image_url", "file"):
        raise unsupported("messages", f"content of type {part['type']!r}")
    if part["type"] in ("image_url", "file"):
        url = address_of(part) if part["type"] == "image_url" else part["file"].get("file_id") or file_url(part)
        if not url.startswith("data:") or "://" in url:
            raise unsupported("messages", "a URL or file id", "send images and files inline")


class _EventStream:
    """LiteLLM's chunks as server-sent events. As on a socket, a cancelled read loses nothing."""

    def __init__(self, source: Any) -> None:
        self._source = source
        self._reading: asyncio.Task[bytes] | None = None
        self._ended = False
        self._thinking = ""
        self._signed_blocks = 0

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        if self._reading is None:
            if self._ended:
                raise StopAsyncIteration
            self._reading = asyncio.create_task(self._read())
        event = await asyncio.shield(self._reading)
        self._reading = None
        return event

    async def _read(self) -> bytes:
        source = self._source
        try:
            chunk = (await anext(source)).model_dump(mode="json", exclude_none=True, warnings=False)
            for choice in chunk["choices"]:
                # LiteLLM makes up a finish reason for a stream that was cut off.
                if "finish_reason" in choice and not (
                    source.received_finish_reason or source.intermittent_finish_reason
                ):
                    raise generation_failed("the stream ended early")
                self._join_thinking(choice["delta"])
        except Exception as error:
            self._ended = True
            return DONE_EVENT if isinstance(error, StopAsyncIteration) else event_of({"error": _error_fields(error)})
        if "usage" in chunk:
            chunk["choices"] = [choice for choice in chunk["choices"] if choice["delta"] or "finish_reason" in choice]
        return event_of(chunk)

    def _join_thinking(self, delta: dict[str, Any]) -> None:
        """Replace fragments of thinking blocks by complete, indexed blocks, which stream accumulators can collect."""
        delta.pop("provider_specific_fields", None)  # repeats the fragments
        self._thinking += delta.get("reasoning_content", "")
        for block in delta.pop("thinking_blocks", ()):
            if block.get("signature"):
                block["thinking"], self._thinking = self._thinking, ""
            if block.get("signature") or block.get("data"):
                delta.setdefault("thinking_blocks", []).append({**block, "index": self._signed_blocks})
                self._signed_blocks += 1

    async def aclose(self) -> None:
        """Abort the upstream request."""
        reading, self._reading, self._ended = self._reading, None, True
        if reading is not None:
            reading.cancel()
            await asyncio.wait([reading])
        await self._source.aclose()
