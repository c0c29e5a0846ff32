"""What a program raised, on its way to the caller: raised there with its type, or known to be the node's own trouble.

An exception travels as its type's name, its arguments and its attributes. It is rebuilt, without its constructor, if
its type is a builtin, one of DSPy's, or one that the program's own modules, as the caller has imported them, define or
import by that name. Any other becomes a RemoteError with the type's name as its code. Nothing is imported for it.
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

from meshnode.core.text.redaction import current_redaction, redacted_message
from meshnode.errors import InvalidInput, RemoteError
from meshnode.integrations.dspy.codec import Classes, NotCarried, decode, encode
from meshnode.integrations.dspy.structure import named_predictors, submodules
from meshnode.recovery import Helps, category_of

_CHARACTERS = 20_000
_LOOPBACK = ("localhost", "127.", "[::1]", "0.0.0.0")


def is_trouble(error: BaseException) -> bool:
    """Whether another node, or the caller itself, may do better: its host lacks something, or what it asks is full."""
    lacking = isinstance(error, dspy.LMError) and category_of(error).helps is not Helps.NEVER
    return lacking or "No LM is loaded" in str(error)


def place_of(lm: Any) -> str:
    """Tells apart what two hosts ask: the model, its endpoint, the key. 32 bits of a digest, so it tells neither."""
    settings = getattr(lm, "kwargs", {})
    model = str(getattr(lm, "model", ""))
    provider = model.partition("/")[0].upper()
    known = [settings.get(name) for name in ("api_base", "base_url", "api_key", "api_version", "organization")]
    known += [os.environ.get(f"{provider}_{name}") for name in ("API_BASE", "BASE_URL", "API_KEY")]
    addresses = [str(value) for value in known if value is not None]
    if any(part in address for address in addresses for part in _LOOPBACK):
        addresses.append(_this_host())  # each has its own
    return hashlib.sha256("\0".join([model, *addresses]).encode()).hexdigest()[:8]


@cache
def _this_host() -> str:
    """One network: containers on one machine have each their own loopback."""
    try:
        network = os.stat("/proc/self/ns/net").st_ino
        return f"{network} {Path('/proc/sys/kernel/random/boot_id').read_text()}"
    except OSError:
        return str(uuid.getnode())


def describe(error: Exception, module: Any, classes: Classes) -> dict[str, Any]:
    """An exception as it travels."""
    kind = type(error)
    told: dict[str, Any] = {"type": kind.__name__, "message": redacted_message(error, _CHARACTERS)}
    if _is_dspys(kind.__module__):
        told["module"] = kind.__module__
    else:
        told["own"] = kind.__module__ != "builtins"
    attributes = dict(vars(error))
    signature = attributes.pop("signature", None)
    if signature is not None:  # of an AdapterParseError: the caller has its own
        told["predictor"] = predictor_of(signature, module)
    told["attributes"] = {name: carried for name, value in attributes.items() if (carried := _carried(value, classes))}
    args = [_carried(value, classes) for value in _builtin(kind).__reduce__(error)[1]]  # an OSError's with its file
    if all(args):
        told["args"] = [value for [value] in args]  # type: ignore[misc]  # none is None
    return told


def rebuild(told: Any, module: Any, classes: Classes, near: Iterable[str] = ()) -> Exception:
    """The exception to raise at the caller. near: modules to look for its type, beside the program's."""
    if type(told) is not dict or type(told.get("type")) is not str or type(told.get("message")) is not str:
        raise InvalidInput("an exception is described by its type and its message")
    name, message = told["type"], told["message"]
    kind = _type_of(told, {*near, *(type(part).__module__ for part in submodules(module))})
    if kind is not None:
        try:
            return _made(kind, told, module, classes)
        except Exception:  # noqa: S110 - a type that can't be made so, or broken attributes
            pass
    return RemoteError(f"{name}: {message}" if message else name, code=name)


def _made(kind: type[Exception], told: Mapping[str, Any], module: Any, classes: Classes) -> Exception:
    args = [decode(value, classes, strict=False) for value in told.get("args", [told["message"]])]
    # Not by a constructor of its own: that takes what it likes, and may do what it likes.
    error = kind.__new__(kind, *args)
    _builtin(kind).__init__(error, *args)
    for name, [value] in told.get("attributes", {}).items():
        vars(error)[str(name)] = decode(value, classes, strict=False)
    if "predictor" in told:
        predictors = named_predictors(module)
        vars(error)["signature"] = (predictors.get(told["predictor"]) or next(iter(predictors.values()))).signature
    str(error)  # raises if that needs an attribute that could not travel
    return error


def _builtin(kind: type[BaseException]) -> Any:
    """What an exception's type is derived from first that Python has itself."""
    return next(base for base in kind.__mro__ if base.__module__ == "builtins")


def _type_of(told: Mapping[str, Any], near: Iterable[str]) -> type[Exception] | None:
    """Only types in modules that are imported are looked at."""
    name = told["type"]
    if type(module := told.get("module")) is str:
        places: list[Any] = [sys.modules.get(module), dspy] if _is_dspys(module) else []
    elif told.get("own"):
        places = [sys.modules.get(module) for module in sorted(near)]
    else:
        places = [builtins]
    for place in places:
        kind = getattr(place, name, None)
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


def _carried(value: Any, classes: Classes) -> list[Any] | None:
    """The value, serialized and redacted, in a list; None if it cannot be serialized."""
    try:
        encoded = encode(dict(value) if isinstance(value, MappingProxyType) else value, classes)
    except NotCarried:
        return None
    return [current_redaction().data(encoded)]
