"""Makes DSPy treat `mesh/NAME` as the model behind it, so that the server receives what plain DSPy would send.

DSPy chooses the API format, native tool calls, structured output and reasoning by a model's name. Its planning and
execution therefore get a stand-in: a copy of the `dspy.LM` with the upstream name, addressed to the gateway. History,
usage, callbacks and saved programs keep the mesh name.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import os
import re
from collections.abc import Callable
from typing import Any

import dspy

from meshnode.core.config.vendors import base_variables_of
from meshnode.integrations import dspy_provider
from meshnode.integrations.dspy_provider import PREFIX
from meshnode.models.gateway_address import BASE_VARIABLE, KEY_VARIABLE
from meshnode.models.routing.upstream_identity import Upstream
from meshnode.programs.adapters import is_worker_process

#: The attribute of a stand-in that holds the mesh model's name.
_MESH_NAME = "_mesh_model"
_KEY_VARIABLES = {"openai": "OPENAI_API_KEY", "anthropic": "ANTHROPIC_API_KEY"}
_OPENAI_MODEL = re.compile(r"(ft:)?(gpt-(?!oss)|chatgpt-|o\d|codex-)")


def is_mesh_model(lm: Any) -> bool:
    """Return whether a model is a mesh model or its stand-in."""
    return str(lm.model).startswith(PREFIX) or _MESH_NAME in vars(lm) or has_worker_key(lm)


def plain_name(upstream: Upstream, model_type: str) -> str | None:
    """Return the name under which plain DSPy calls an upstream, or None if it is an unknown chat server."""
    if upstream.api == "anthropic":
        return f"anthropic/{upstream.model}"
    if upstream.api not in ("openai", "azure"):
        return None
    is_openai = _OPENAI_MODEL.match(upstream.model) or model_type == "responses"
    vendor = upstream.vendor or ("openai" if is_openai else "")
    return f"{vendor}/{upstream.model}" if vendor else None


def readdressed(value: Any, model: str) -> Any:
    """Return one of DSPy's typed requests with another model name, and any other value unchanged."""
    return dataclasses.replace(value, model=model) if is_request(value) else value


def is_request(value: Any) -> bool:
    """Return whether a value is one of DSPy's typed requests."""
    return dataclasses.is_dataclass(value) and hasattr(value, "model") and hasattr(value, "config")


def _upstream(lm: Any) -> tuple[str, Upstream] | None:
    """Return the gateway's base URL and the upstream of a mesh model, if both are known."""
    if not str(lm.model).startswith(PREFIX) or not isinstance(getattr(lm, "_engine_spec", None), str):
        return None
    if lm.model_type == "text" or lm.kwargs.get("api_base") or lm.kwargs.get("base_url"):
        return None
    base = dspy_provider.base_of(lm)
    upstream = dspy_provider.upstream_at(base, lm.model.removeprefix(PREFIX))
    return None if upstream is None else (base, upstream)


def key_of(lm: Any) -> str:
    """Return the API key of an OpenAI or Anthropic model, or the explicit one of any other."""
    variable = _KEY_VARIABLES.get(str(lm.model).partition("/")[0], "")
    return str(lm.kwargs.get("api_key") or os.environ.get(variable, ""))


def has_worker_key(lm: Any) -> bool:
    """Return whether an ordinary model calls the gateway with this worker's key."""
    key = os.environ.get(KEY_VARIABLE)
    return (
        bool(key) and is_worker_process() and isinstance(getattr(lm, "_engine_spec", None), str) and key_of(lm) == key
    )


def _stand_in(lm: Any) -> Any:
    """Return the model that DSPy should plan and send with: a stand-in, or else the model itself."""
    if has_worker_key(lm):  # it calls the gateway through the vendor's variables, and only lacks its attribution
        made = copy.copy(lm)
        made.kwargs = {**lm.kwargs, "api_key": _key_source(os.environ[BASE_VARIABLE], "")}
        setattr(made, _MESH_NAME, lm.model)
        return made
    if (found := _upstream(lm)) is None or (name := plain_name(found[1], lm.model_type)) is None:
        return lm
    made, mesh_name = copy.copy(lm), lm.model.removeprefix(PREFIX)
    made.model = name
    made.kwargs = {**lm.kwargs, "api_base": found[0], "api_key": _key_source(found[0], mesh_name)}
    setattr(made, _MESH_NAME, mesh_name)
    return made


@functools.cache  # DSPy keeps a connection pool for each key object
def _key_source(base: str, model: str) -> Callable[[], str]:
    return functools.partial(dspy_provider.key_at, base, model)


def _capabilities(original: Callable[..., Any], lm: Any, *args: Any) -> Any:
    found = _upstream(lm)
    if found is None or found[1].api != "gemini":
        features = original(stand_in := _stand_in(lm), *args)
        if stand_in is lm and str(lm.model).startswith(PREFIX):  # as openai/NAME, which small models depend on
            return dataclasses.replace(features, params=features.params | {"response_format"})
        return features
    # The gateway translates chat requests for Gemini, so only the model's features carry over.
    gemini, of_chat = copy.copy(lm), original(lm, *args)
    gemini.model = f"gemini/{found[1].model}"
    features = original(gemini, *args)
    media = {"tool_result_media": of_chat.tool_result_media} if hasattr(of_chat, "tool_result_media") else {}
    return dataclasses.replace(features, **media)


def _as_stand_in(original: Callable[..., Any], lm: Any, *args: Any, **options: Any) -> Any:
    if (stand_in := _stand_in(lm)) is not lm:
        args = tuple(readdressed(one, stand_in.model) for one in args)
    return original(stand_in, *args, **options)


def _with_stand_ins(original: Callable[..., Any], *args: Any, **options: Any) -> Any:
    return original(*(_stand_in(one) if isinstance(one, dspy.LM) else one for one in args), **options)


def _build_request(original: Callable[..., Any], lm: Any, *args: Any, **options: Any) -> Any:
    stand_in = _stand_in(lm)
    request = original(stand_in, *args, **options)
    return request if stand_in is lm else readdressed(request, lm.model)


def _prepare(original: Callable[..., Any], lm: Any, *args: Any, **options: Any) -> Any:
    if (stand_in := _stand_in(lm)) is lm:
        return _with_identity(original(lm, *args, **options), lm)

    def renamed(value: Any) -> Any:
        if type(value) is dict and "request" in value:
            return {**value, "request": renamed(value["request"])}
        return readdressed(value, stand_in.model) if getattr(value, "model", None) == lm.model else value

    call = original(stand_in, *map(renamed, args), **options)
    call.stand_in = stand_in
    return _with_identity(call, lm)


def _with_identity(call: Any, lm: Any) -> Any:
    """Add what answers a request to DSPy's cache key, which has only the model's name."""
    if not call.cache:
        return call
    key = functools.partial(type(call).key, call)
    if str(lm.model).startswith(PREFIX):
        base, name = dspy_provider.base_of(lm), lm.model.removeprefix(PREFIX)
    elif has_worker_key(lm):
        base, name = os.environ[BASE_VARIABLE], lm.model.partition("/")[2]
    else:
        if is_worker_process():  # elsewhere the cache is the user's own, and keeps its keys
            call.key = lambda *args: with_server(key(*args))
        return call
    identities: dict[str, None] = {}

    def key_with_identity(*args: Any) -> dict[str, Any]:
        # DSPy asks again to store the response. If the model has changed meanwhile, no lookup has that key.
        identities[dspy_provider.identity_at(base, name)] = None
        return {**key(*args), "api_key": None, "api_base": None, "mesh_model": [lm.model, *identities]}

    call.key = key_with_identity
    return call


def with_server(request: dict[str, Any]) -> dict[str, Any]:
    """Return a cache request in which the base URL counts, since two servers may use one model name."""
    vendor = str(request.get("request", request).get("model")).partition("/")[0]
    base = request.get("api_base") or request.get("base_url")
    for name in base_variables_of(vendor):
        base = base or os.environ.get(name)
    return {**request, "server": str(base).partition("?")[0].rstrip("/")} if base else request


def _execute(original: Callable[..., Any], lm: Any, call: Any) -> Any:
    return original(getattr(call, "stand_in", lm), call)


def _engine(original: Callable[..., Any], lm: Any, call: Any, *args: Any) -> Any:
    """Resolve the API key for LiteLLM, which gets an engine for each call and cannot take a function."""
    selected = original(lm, call, *args)
    client = getattr(selected[0], "client_options", {})
    if _MESH_NAME in vars(lm) and callable(client.get("api_key")):
        client["api_key"] = client["api_key"]()
        if lm.model.startswith("anthropic/") and "api_base" in client:  # LiteLLM appends the version itself
            client["api_base"] = client["api_base"].removesuffix("/v1")
        if hasattr(call, "legacy"):  # DSPy 3.4 passes these arguments to LiteLLM, instead of the engine's
            call.legacy |= {name: client[name] for name in ("api_key", "api_base") if name in client}
    return selected
