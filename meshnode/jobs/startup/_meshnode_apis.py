"""Recognizes a model request by its path and body, whatever its host. The job's gateway uses this too."""

from __future__ import annotations

import functools
import json
import re
from typing import NamedTuple
from urllib.parse import unquote


class Api(NamedTuple):
    """A route of a model API.

    family: whose request and response format it has. form: the gateway's format with the same cost-related fields.
    path: matches its end, and may name the `model`. inputs: a request has one of these fields. names_model: a request
    must name its model, because other services have such paths too.
    """

    family: str
    form: str
    path: re.Pattern[str]
    inputs: tuple[str, ...]
    names_model: bool


class ModelRequest(NamedTuple):
    """A recognized request. model: empty if its server has only one."""

    api: Api
    model: str
    stream: bool


def _api(family: str, form: str, path: str, inputs: str, *, names_model: bool = True) -> Api:
    return Api(family, form, re.compile(f"(?:{path})/?$"), tuple(inputs.split()), names_model)


_AZURE = r"(?:/deployments/(?P<model>[^/]+))?"
_GOOGLE = r"/(?:models|tunedModels|endpoints)/(?P<model>[^/]+)(?::|%3A)"
_HUB = r"/models/(?P<model>[^/]+(?:/[^/]+)?)(?:/pipeline/[\w-]+)?"
_APIS = (
    _api("openai", "chat", _AZURE + "/(?:chat|agents)/completions", "messages", names_model=False),
    _api("openai", "completions", _AZURE + "/completions", "prompt", names_model=False),
    _api("openai", "responses", _AZURE + "/responses", "input previous_response_id prompt conversation"),
    _api("ollama", "completions", "/api/(?:chat|generate)", "messages prompt"),
    _api("ollama", "embeddings", "/api/embed(?:dings)?", "input prompt"),
    _api("openai", "embeddings", _AZURE + "/embeddings", "input inputs"),
    _api("openai", "rerank", "/rerank", "documents"),
    _api("anthropic", "messages", "/messages", "messages"),
    _api("anthropic", "messages", _GOOGLE + "(?:rawPredict|streamRawPredict)", "messages"),
    _api("gemini", "gemini", _GOOGLE + "(?:generate|streamGenerate)Content", "contents"),
    _api("gemini", "embeddings", _GOOGLE + "(?:embedContent|batchEmbedContents)", "content requests"),
    _api("vertex", "embeddings", "/publishers/[^/]+" + _GOOGLE + "predict", "instances"),
    _api("other", "completions", r"/v1\w*/interactions", "input"),
    _api("bedrock", "completions", "/model/(?P<model>.+)/(?:converse|invoke)(?:-stream|-with-response-stream)?", ""),
    _api("other", "completions", "/endpoints/(?P<model>[^/]+)/invocations(?:-response-stream)?", "messages inputs"),
    _api("cohere", "completions", "/v2/chat", "messages"),
    _api("cohere", "completions", "/v1/(?:chat|generate)", "message prompt"),
    _api("cohere", "embeddings", "/v[12]/embed", "texts inputs images"),
    _api("other", "completions", "/v1/conversations", "inputs"),  # Mistral
    _api("other", "completions", "/completion", "prompt", names_model=False),  # llama.cpp
    _api("other", "embeddings", "/embed", "inputs", names_model=False),  # Hugging Face, from here on
    _api("other", "completions", _HUB + "|/generate(?:_stream)?|^", "inputs", names_model=False),
)
_STREAMING_PATH = re.compile(r"(?:[-_]stream|stream(?:GenerateContent|RawPredict))/?$")
_COHERE = re.compile(r"https://api\.cohere\.(?:ai|com)/")
#: The file APIs of OpenAI, Anthropic and Google. Other services have such routes too, below other prefixes.
_UPLOAD_PATH = re.compile(
    r"(?:/v1|/upload/v1\w*|.*/(?:openai|anthropic|compatible-mode)(?:/v1)?)"
    r"/(?:files|uploads(?:/[^/]+/(?:parts|complete))?)/?"
)


def is_upload_path(path: str) -> bool:
    """Return whether a POST to this path uploads a file for later model requests, or part of one."""
    return _UPLOAD_PATH.fullmatch(path) is not None


def may_be_model_path(path: str) -> bool:
    """Return whether a POST to this path could be a model request."""
    return any(api.path.search(path) for api in _APIS)


@functools.lru_cache(256)
def base_path(path: str) -> str:
    """Return a path without the model API's route at its end, and with a final slash."""
    found = next(filter(None, (api.path.search(path) for api in _APIS)), None)
    return path[: found.start() if found else None].rstrip("/") + "/"


def recognize(url: str, path: str, body: bytes) -> ModelRequest | None:
    """Return the model request that a POST is, if any."""
    try:
        fields = json.loads(body)
    except (ValueError, RecursionError):
        return None
    if not isinstance(fields, dict):
        return None
    for api in _APIS:
        found = api.path.search(path)
        if found is None or (api.inputs and not any(name in fields for name in api.inputs)):
            continue
        if not found[0].strip("/") and "parameters" not in fields:  # a dedicated endpoint has no path to go by
            continue
        model = unquote(found.groupdict().get("model") or "") or fields.get("model")
        if not isinstance(model, str) or not model:
            if api.names_model and not _COHERE.match(url):  # which has a default model
                continue
            model = ""
        streams_by_default = api.family == "ollama" and fields.get("stream") is None
        stream = bool(fields.get("stream") or streams_by_default or _STREAMING_PATH.search(path))
        return ModelRequest(api, model, stream and api.form not in ("embeddings", "rerank"))
    return None
