"""Serializes a language model as its name and sampling settings. Endpoints and API keys are never sent.

A node applies those settings to its own model of the same name, and reaches mesh models (`mesh/small`) as the caller
does. The call runs locally if no node has the model or a setting is not on the allowlist.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import dspy

from meshnode.core.text.redaction import register_secret
from meshnode.errors import InvalidInput
from meshnode.integrations.dspy.codec import NotSerializable
from meshnode.integrations.dspy_patches.upstream import plain_name
from meshnode.integrations.dspy_provider import PREFIX, base_of, is_registered, upstream_at
from meshnode.models.routing.upstream_identity import Upstream
from meshnode.programs.tasks.observation import SAMPLING

#: Where and how to connect; each node has its own.
CONNECTION = {
    "api_key", "api_base", "base_url", "headers", "extra_headers", "timeout", "api_version", "azure_ad_token_provider",
    "organization", "project", "extra_query", "custom_llm_provider",
}  # fmt: skip
_SAVED_ATTRIBUTES = {"model", "model_type", "cache", "num_retries"}
_CLASS_KEY, _DSPY_CLASS = "_dspy_lm_class", "dspy.clients.lm.LM"
#: The keys that DSPy's `save` writes beside a request's settings. It never writes an API key, so that one is refused.
_NOT_SETTINGS = {*_SAVED_ATTRIBUTES, _CLASS_KEY, "finetuning_model", "launch_kwargs", "train_kwargs", *CONNECTION} - {
    "api_key"
}
#: The attribute of a mesh model that stands in for a saved one. It holds the name under which to save it again.
SAVED_NAME = "_mesh_saved_name"
_CHAT_TYPES = {"chat", "auto"}
_ADAPTERS = {kind.__name__: kind for kind in (dspy.ChatAdapter, dspy.JSONAdapter, dspy.XMLAdapter)}


def describe(lm: Any) -> dict[str, Any] | None:
    """Serialize a model, or None. Raises NotSerializable if another process could not rebuild it."""
    if lm is None:
        return None
    if type(lm) is not dspy.LM or not isinstance(lm.engine, str):
        raise NotSerializable(f"a custom language model, {type(lm).__name__},")
    kwargs = {name: value for name, value in lm.kwargs.items() if name not in CONNECTION and value is not None}
    if unknown := sorted(kwargs.keys() - SAMPLING):
        raise NotSerializable(f"a language model with {', '.join(unknown)}")
    return {"model": lm.model, "type": lm.model_type, "cache": bool(lm.cache), "kwargs": kwargs}


def make(description: Any, known: Iterable[Any]) -> Any:
    """Rebuild a model from a known one of the same name. Raises InvalidInput, or NotSerializable if there is none."""
    if type(description) is not dict or description.keys() != {"model", "type", "cache", "kwargs"}:
        raise InvalidInput("a language model description must have model, type, cache and kwargs")
    wanted = check_sampling(description["kwargs"])
    for lm in known:
        if lm.model == description["model"] and _same_kind(getattr(lm, "model_type", None), description["type"]):
            made = lm.copy()
            made.cache = bool(description["cache"])
            made.kwargs = {k: v for k, v in lm.kwargs.items() if k not in SAMPLING} | wanted
            return made
    if str(description["model"]).startswith(PREFIX) and description["type"] in _CHAT_TYPES and is_registered():
        return dspy.LM(description["model"], cache=bool(description["cache"]), num_retries=0, **wanted)
    raise NotSerializable(f"the language model {str(description['model'])[:80]!r}")


def from_saved(saved: Mapping[str, Any], known: Sequence[Any]) -> Any:
    """Rebuild a model that DSPy has saved: from a known one of that name, or else as the mesh's. Raises as `make` does.

    The saved address is ignored. Other settings than those of sampling must be the known model's.
    """
    name = str(saved.get("model"))
    own: Any = next((lm for lm in known if lm.model == name), None)
    if (kind := saved.get(_CLASS_KEY, _DSPY_CLASS)) not in (
        _DSPY_CLASS,
        f"{type(own).__module__}.{type(own).__qualname__}",
    ):
        raise InvalidInput(f"the saved model has the custom class {str(kind)[:80]}; return such a model from @app.lm")
    trusted = {} if own is None else {**vars(own), "engine": getattr(own, "engine", None), **own.kwargs}
    settings = {
        key: value
        for key, value in saved.items()
        if key not in _NOT_SETTINGS and value is not None and (key in SAMPLING or value != trusted.get(key))
    }
    if "max_tokens" in settings and "max_completion_tokens" in trusted:  # `save` has renamed it
        settings["max_completion_tokens"] = settings.pop("max_tokens")
    cache, model_type = saved.get("cache", True), saved["model_type"]
    if own is not None or name.startswith(PREFIX):
        return make({"model": name, "type": model_type, "cache": cache, "kwargs": settings}, known)
    if model_type not in (*_CHAT_TYPES, "responses") or (on_mesh := _mesh_name(name)) is None:
        raise InvalidInput(f"the saved model {name[:80]!r} is not available; add it to @app.lm or to the mesh")
    lm = dspy.LM(on_mesh, model_type=model_type, cache=bool(cache), num_retries=0, **check_sampling(settings))
    setattr(lm, SAVED_NAME, name)
    return lm


def _mesh_name(name: str) -> str | None:
    """Return the mesh's name for a model of plain DSPy, unless it has none, or uses that name for another model."""
    provider, _, model = name.partition("/") if "/" in name else ("openai", "", name)
    if not model or not is_registered() or (upstream := _upstream_of(dspy.LM(PREFIX + model))) is None:
        return None
    is_alias = provider == "openai" and plain_name(Upstream("openai", model), "chat") is None  # as at the gateway
    return PREFIX + model if is_alias or upstream.model == model else None


def _upstream_of(lm: Any) -> Upstream | None:
    return upstream_at(base_of(lm), lm.model.removeprefix(PREFIX))


def saved_for_dspy(lm: Any) -> dict[str, Any]:
    """Return a mesh model as DSPy saves it. A vendor's model gets the name under which plain DSPy calls it."""
    upstream = _upstream_of(lm)
    if upstream is not None and (name := plain_name(upstream, lm.model_type)) is not None:
        with suppress(Exception):  # DSPy restricts the settings of reasoning models by their name
            lm = dspy.LM(name, cache=lm.cache, **{key: value for key, value in lm.kwargs.items() if key in SAMPLING})
    return without_connection(lm.dump_state())


def without_connection(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return the part of a saved model that may leave its node."""
    return {name: value for name, value in saved.items() if name in SAMPLING or name in _SAVED_ATTRIBUTES}


def _same_kind(one: Any, other: Any) -> bool:
    """Return whether two model types are equivalent. DSPy's default changed from "chat" to "auto" after 3.4."""
    return bool(one == other) or {one, other} == _CHAT_TYPES


def check_sampling(kwargs: Any) -> dict[str, Any]:
    """Validate sampling settings against the allowlist and return a copy. Raises InvalidInput."""
    if type(kwargs) is not dict or not kwargs.keys() <= SAMPLING:
        refused = ", ".join(sorted(map(str, set(kwargs) - SAMPLING)))[:200] if isinstance(kwargs, dict) else kwargs
        raise InvalidInput(f"language model settings not allowed in a remote call: {refused}")
    for name, value in kwargs.items():
        plain = isinstance(value, list) and name == "stop" and all(type(item) is str for item in value)
        if not plain and type(value) not in (int, float, str, bool, type(None)):
            raise InvalidInput(f"{name} is a {type(value).__name__}, not a number or a string")
    return dict(kwargs)


def describe_adapter(adapter: Any) -> str | None:
    """Return an adapter's name, or None for the default. Raises NotSerializable for a custom adapter."""
    if adapter is None:
        return None
    kind = _ADAPTERS.get(type(adapter).__name__)
    if kind is not type(adapter) or _settings(adapter) != _settings(kind()):
        raise NotSerializable(f"a custom adapter, {type(adapter).__name__},")
    return type(adapter).__name__


def make_adapter(name: Any) -> Any:
    """The adapter of that name. Raises InvalidInput."""
    if name is not None and name not in _ADAPTERS:
        raise InvalidInput(f"unsupported adapter {str(name)[:80]!r}; available: {', '.join(_ADAPTERS)}")
    return None if name is None else _ADAPTERS[name]()


def as_models(built: Any) -> list[Any]:
    """Normalize the result of `@app.lm` to a list of models. The first is the default."""
    models = list(built) if isinstance(built, list | tuple) else [built]
    if not models or not all(isinstance(model, dspy.BaseLM) for model in models):
        raise TypeError(f"@app.lm returned {type(built).__name__}; return a dspy.LM, or a list of them")
    register_secret(*(getattr(model, "kwargs", {}).get("api_key") for model in models))
    return models


def _settings(adapter: Any) -> Mapping[str, Any]:
    return {name: value for name, value in vars(adapter).items() if name != "callbacks"}
