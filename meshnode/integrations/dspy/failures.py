"""Serializes a program's exceptions for the caller, and identifies failures specific to a node.

An exception is sent as its type name, arguments and attributes. It is rebuilt, bypassing its constructor, if its type
is a builtin, DSPy's, or visible in the program's modules at the caller. Any other becomes a RemoteError with the type
name as its code. Nothing is imported.
"""

from __future__ import annotations

import builtins
import hashlib
import os
import sys
import uuid
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path
from types import MappingProxyType
from typing import Any

import dspy

from meshnode.core.config.vendors import base_variables_of
from meshnode.core.text.redaction import current_redaction, redacted_message
from meshnode.errors import InvalidInput, RemoteError
from meshnode.integrations.dspy.codec import Classes, NotSerializable, decode, encode
from meshnode.integrations.dspy.structure import named_predictors, submodules
from meshnode.recovery import Retry, category_of

_CHARACTERS = 20_000
_LOOPBACK = ("localhost", "127.", "[::1]", "0.0.0.0")


def is_host_specific(error: BaseException) -> bool:
    """Return whether another host might succeed, as after a missing API key or a rate limit."""
    lacking = isinstance(error, dspy.LMError) and category_of(error).retry is not Retry.NEVER
    return lacking or "No LM is loaded" in str(error)


def endpoint_fingerprint(lm: Any) -> str:
    """Fingerprint a model, its endpoint and its API key. The 32-bit digest reveals none of them."""
    settings = getattr(lm, "kwargs", {})
    model = str(getattr(lm, "model", ""))
    provider = model.partition("/")[0].upper()
    known = [settings.get(name) for name in ("api_base", "base_url", "api_key", "api_version", "organization")]
    known += [os.environ.get(name) for name in (*base_variables_of(provider), f"{provider}_API_KEY")]
    addresses = [str(value) for value in known if value is not None]
    if any(part in address for address in addresses for part in _LOOPBACK):
        addresses.append(_this_host())  # loopback is a different endpoint on each host
    return hashlib.sha256("\0".join([model, *addresses]).encode()).hexdigest()[:8]


@cache
def _this_host() -> str:
    """Identify the network namespace, since containers on one machine have separate loopbacks."""
    try:
        network = os.stat("/proc/self/ns/net").st_ino
        return f"{network} {Path('/proc/sys/kernel/random/boot_id').read_text()}"
    except OSError:
        return str(uuid.getnode())


def describe(error: Exception, module: Any, classes: Classes) -> dict[str, Any]:
    """Serialize an exception."""
    kind = type(error)
    data: dict[str, Any] = {"type": kind.__name__, "message": redacted_message(error, _CHARACTERS)}
    if _is_dspys(kind.__module__):
        data["module"] = kind.__module__
    else:
        data["own"] = kind.__module__ != "builtins"
    attributes = dict(vars(error))
    signature = attributes.pop("signature", None)
    if signature is not None:  # AdapterParseError; the caller substitutes its own copy
        data["predictor"] = predictor_of(signature, module)
    data["attributes"] = {
        name: serialized for name, value in attributes.items() if (serialized := _try_encode(value, classes))
    }
    args = [_try_encode(value, classes) for value in _builtin(kind).__reduce__(error)[1]]  # includes OSError.filename
    if all(args):
        data["args"] = [value for [value] in args]  # type: ignore[misc]  # checked above
    return data


def rebuild(data: Any, module: Any, classes: Classes, near: Iterable[str] = ()) -> Exception:
    """Deserialize an exception. near: extra modules to search for its type."""
    if type(data) is not dict or type(data.get("type")) is not str or type(data.get("message")) is not str:
        raise InvalidInput("a serialized exception must have a type and a message")
    name, message = data["type"], data["message"]
    kind = _type_of(data, {*near, *(type(part).__module__ for part in submodules(module))})
    if kind is not None:
        try:
            return _instantiate(kind, data, module, classes)
        except Exception:  # noqa: S110 - cannot be rebuilt; fall back to RemoteError
            pass
    return RemoteError(f"{name}: {message}" if message else name, code=name)


def _instantiate(kind: type[Exception], data: Mapping[str, Any], module: Any, classes: Classes) -> Exception:
    args = [decode(value, classes, strict=False) for value in data.get("args", [data["message"]])]
    # Bypass custom constructors, which have arbitrary signatures and side effects.
    error = kind.__new__(kind, *args)
    _builtin(kind).__init__(error, *args)
    for name, [value] in data.get("attributes", {}).items():
        vars(error)[str(name)] = decode(value, classes, strict=False)
    if "predictor" in data:
        predictors = named_predictors(module)
        vars(error)["signature"] = (predictors.get(data["predictor"]) or next(iter(predictors.values()))).signature
    str(error)  # raises if it needs an attribute that was not serialized
    return error


def _builtin(kind: type[BaseException]) -> Any:
    """Return an exception type's nearest built-in base class."""
    return next(base for base in kind.__mro__ if base.__module__ == "builtins")


def _type_of(data: Mapping[str, Any], near: Iterable[str]) -> type[Exception] | None:
    """Find the exception's type in modules that are already imported."""
    name = data["type"]
    if type(module := data.get("module")) is str:
        namespaces: list[Any] = [sys.modules.get(module), dspy] if _is_dspys(module) else []
    elif data.get("own"):
        namespaces = [sys.modules.get(module) for module in sorted(near)]
    else:
        namespaces = [builtins]
    for namespace in namespaces:
        kind = getattr(namespace, name, None)
        if isinstance(kind, type) and issubclass(kind, Exception) and kind.__name__ == name:
            return kind
    return None


def predictor_of(signature: Any, module: Any) -> str | None:
    """The name of the first predictor with an equal signature."""
    for name, predictor in named_predictors(module).items():
        if predictor.signature is signature:
            return name
    return next((n for n, p in named_predictors(module).items() if p.signature.equals(signature)), None)


def _is_dspys(module: str) -> bool:
    return module == "dspy" or module.startswith("dspy.")


def _try_encode(value: Any, classes: Classes) -> list[Any] | None:
    """Serialize and redact a value. Return it in a one-item list, or None if it cannot be serialized."""
    try:
        encoded = encode(dict(value) if isinstance(value, MappingProxyType) else value, classes)
    except NotSerializable:
        return None
    return [current_redaction().data(encoded)]
