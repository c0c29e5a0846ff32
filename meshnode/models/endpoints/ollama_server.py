"""Adapts requests to an Ollama server, which ignores `max_completion_tokens` and cuts long prompts without an error.

Ollama has no route that counts tokens, and drops a conversation's oldest messages first. So a chat that may be too long
is first sent with a marker as its oldest message, to be rendered but not run. It fits if the marker survives.

A long embedding input or text completion is tested on Ollama's native route, which can be told not to cut it.
"""

from __future__ import annotations

import re
import secrets
import string
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from meshnode.core.logs import get_logger
from meshnode.errors import InvalidInput
from meshnode.models.http_client import HttpConnectionPool, UpstreamResponse
from meshnode.models.json_bodies import encode, object_of

log = get_logger("meshnode.models")

#: Prompts that may be longer are always checked: a loaded model's larger context may be another client's choice.
DEFAULT_CONTEXT_TOKENS = 4096
SMALL_CONTEXT_TOKENS = 256  # assumed until a model's context is known
_ADAPTED_PATHS = ("chat/completions", "completions", "embeddings")
_CLOUD_NAME = re.compile(r":([^/:]*-)?cloud$", re.I)
_NUM_CTX = re.compile(r"^num_ctx\s+(\d{1,9})$", re.M)
_PROSE = (string.ascii_lowercase + " ").encode()


def other_spelling(model: str) -> str:
    """Return a name with `:latest` added or removed. In Ollama, both mean the same model."""
    return model.removesuffix(":latest") if model.endswith(":latest") else f"{model}:latest"


def is_cloud_name(model: str) -> bool:
    """Return whether Ollama forwards a model of this name to its cloud, on its owner's account."""
    return _CLOUD_NAME.search(model) is not None


class OllamaServer:
    """An Ollama server and its models. context_tokens: that of the model that was last given to `read_context`."""

    def __init__(self, server: HttpConnectionPool, models: Collection[str]) -> None:
        self._server = server
        self._api = f"{server.path.removesuffix('/v1')}/api"
        self._models = models
        self.cloud_models: set[str] = set()
        self.context_tokens: int | None = None

    @classmethod
    async def identify(cls, server: HttpConnectionPool, models: Collection[str]) -> OllamaServer | None:
        """Return the Ollama server that has listed these models, or None if it is another kind. Raises MeshError."""
        if not models or not all(":" in name for name in models):  # Ollama lists each with its tag
            return None
        ollama = cls(server, models)
        if "version" not in _json_of(await server.get(f"{ollama._api}/version")):
            return None
        forwarded = {one.get("name") for one in await ollama._entries("tags") if one.get("remote_host")}
        ollama.cloud_models = {name for name in models if name in forwarded or is_cloud_name(name)}
        return ollama

    def is_cloud(self, model: str) -> bool:
        """Return whether a model runs in Ollama's cloud."""
        return not self.cloud_models.isdisjoint((model, other_spelling(model)))

    async def is_unloaded(self, model: str) -> bool:
        """Return whether a model is installed, but a request would have to load it. Raises MeshError."""
        return (model in self._models or other_spelling(model) in self._models) and not await self._loaded(model)

    async def read_context(self, model: str) -> None:
        """Read a model's context length. Unless its Modelfile sets one, only a loaded model has it."""
        shown = _json_of(await self._server.post(f"{self._api}/show", encode({"model": model})))
        stated = _NUM_CTX.search(str(shown.get("parameters")))
        lengths = stated and int(stated[1]), (await self._loaded(model)).get("context_length")
        self.context_tokens = min((one for one in lengths if isinstance(one, int) and one > 0), default=None)

    async def post(self, path: str, body: bytes, headers: Mapping[str, str], limit: int | None) -> UpstreamResponse:
        """Send a request, or reject it if Ollama would cut it. limit: the operator's limit on the output."""
        if not (is_native := path.startswith(self._api)) and path not in _ADAPTED_PATHS:
            return await self._server.post(path, body, headers)
        request = object_of(body)
        model = request["model"]
        if is_native and limit and isinstance(options := request.get("options") or {}, dict):
            request["options"] = {**options, "num_predict": _lowest(options.get("num_predict"), limit)}
        elif tokens := _lowest(request.get("max_tokens"), request.pop("max_completion_tokens", None), limit):
            request["max_tokens"] = tokens
        # Lowercase text has at least two bytes per token, and anything else at least one.
        most_tokens = (len(body) + len(body.translate(None, _PROSE))) // 2
        fitting_tokens = min(self.context_tokens or SMALL_CONTEXT_TOKENS, DEFAULT_CONTEXT_TOKENS)
        if is_native:
            request = {"truncate": False, "shift": False, **request}
        elif most_tokens > fitting_tokens and not self.is_cloud(model):
            is_cut = await (self._drops_messages(request) if path == "chat/completions" else self._cuts_text(request))
            if is_cut or self.context_tokens is None:
                await self.read_context(model)
            if is_cut:
                return _too_long(model, self.context_tokens)
        return await self._server.post(path, encode(request), headers)

    def warn_if_shifted(self, model: str, tokens: int) -> None:
        """Log that a response has outgrown the context, since Ollama then forgets part of the prompt and continues."""
        if self.context_tokens is not None and tokens > self.context_tokens and not self.is_cloud(model):
            advice = "set max_tokens, or raise OLLAMA_CONTEXT_LENGTH"
            log.warning(f"a response outgrew the context, so Ollama dropped part of its prompt; {advice}", model=model)

    async def _drops_messages(self, request: dict[str, Any]) -> bool:
        if not isinstance(messages := request.get("messages"), list):
            return False
        marker = f"x{secrets.randbelow(10**8)}"
        oldest = next((at for at, one in enumerate(messages) if not _is_system(one)), len(messages))
        turn = [{"role": "user", "content": marker}, {"role": "assistant", "content": "x"}]
        probe = {**request, "stream": False, "stream_options": None, "max_tokens": 1, "_debug_render_only": True}

        async def send(messages: list[Any]) -> dict[str, Any]:
            return _json_of(await self._server.post("chat/completions", encode({**probe, "messages": messages})))

        marked = await send([*messages[:oldest], *turn, *messages[oldest:]])
        if "_debug_info" in marked:
            return marker not in str(marked["_debug_info"])
        # A release that cannot render has run the request. The marker was dropped if it added no tokens.
        tokens = _prompt_tokens(marked)
        return tokens > 0 and tokens <= _prompt_tokens(await send(messages))

    async def _cuts_text(self, request: dict[str, Any]) -> bool:
        """Try an embedding or text completion request on Ollama's own route, which can be told not to cut."""
        probe = {name: value for name, value in request.items() if name in ("model", "input", "prompt", "suffix")}
        probe |= {"truncate": False, "stream": False, "options": {"num_predict": 1}}
        reply = await self._server.post(f"{self._api}/{'embed' if 'input' in probe else 'generate'}", encode(probe))
        return reply.status == 400 and b"context length" in (reply.body or b"")

    async def _loaded(self, model: str) -> dict[str, Any]:
        return next((one for one in await self._entries("ps") if one.get("name") in (model, other_spelling(model))), {})

    async def _entries(self, route: str) -> list[dict[str, Any]]:
        listed = _json_of(await self._server.get(f"{self._api}/{route}")).get("models")
        return [one for one in listed if isinstance(one, dict)] if isinstance(listed, list) else []


def _too_long(model: str, context_tokens: int | None) -> UpstreamResponse:
    """Build the error in OpenAI's wording, which clients recognize."""
    message = (
        f"This model's maximum context length is {context_tokens or 'too few'} tokens, and Ollama would cut the "
        f"prompt; shorten it, or raise OLLAMA_CONTEXT_LENGTH or the num_ctx in the Modelfile of {model}"
    )
    error = {"message": message, "type": "invalid_request_error", "param": None, "code": "context_length_exceeded"}
    return UpstreamResponse(400, {"content-type": "application/json"}, encode({"error": error}), None)


def _json_of(reply: UpstreamResponse) -> dict[str, Any]:
    with suppress(InvalidInput):
        return object_of(reply.body or b"") if reply.status == 200 else {}
    return {}


def _prompt_tokens(response: dict[str, Any]) -> int:
    usage = response.get("usage")
    return _lowest(isinstance(usage, dict) and usage.get("prompt_tokens")) or 0


def _is_system(message: Any) -> bool:
    return isinstance(message, dict) and message.get("role") == "system"


def _lowest(*limits: Any) -> int | None:
    return min((one for one in limits if type(one) is int and one > 0), default=None)
