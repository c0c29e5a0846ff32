"""Variable types and constraints. The same validation runs before proposing and when applying.

    kind      Python      constraints
    float     float       ge, le; an int is converted; NaN and infinity are rejected
    int       int         ge, le; signed 64 bits
    bool      bool        none
    str       str         max_length, in characters
    choice    str         one of `choices`
    module    str         choices, if given; else a dotted name such as "ChainOfThought" or "app.strategies.Fast"
    dict      Json        at most MAX_JSON_BYTES; needs state format 6
    list      Json        the same

A validation error is a `Refusal` that names the variable and the violated rule.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Mapping
from typing import Any, Literal, TypeAlias, cast, get_args

import msgspec

from consensus.errors import Refused


class Json(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """A JSON object or array. Its writer validates it, so that replicas apply it without parsing.

    `digest` decides equality. It ignores the order of keys, which `text` preserves.
    """

    text: bytes
    digest: bytes

    def __eq__(self, other: object) -> bool:
        return type(other) is Json and self.digest == other.digest

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self.digest)


Kind: TypeAlias = Literal["float", "int", "bool", "str", "choice", "module", "dict", "list"]
Value: TypeAlias = bool | int | float | str | Json
KINDS: tuple[Kind, ...] = get_args(Kind)

MAX_NAME_LENGTH = 128
MAX_TEXT_LENGTH = 65536
MAX_JSON_BYTES = 65536
MAX_CHOICES = 256
MAX_HISTORY = 1000
MAX_METADATA_KEYS = 16
MAX_METADATA_LENGTH = 1024

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_./:-]*", re.ASCII)
_MODULE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*(\.[A-Za-z_][A-Za-z0-9_]*)*", re.ASCII)
_TYPES: dict[str, type] = {"float": float, "int": int, "bool": bool, "str": str, "choice": str, "module": str}
# Control characters, line separators, direction marks, zero-width characters and surrogates.
_UNPRINTABLE = re.compile("[\x00-\x1f\x7f-\xa0\u200b-\u200f\u2028-\u202e\u2060-\u206f\ud800-\udfff\ufeff]")
_INT_MIN, _INT_MAX = -(1 << 63), (1 << 63) - 1


class Declaration(msgspec.Struct, array_like=True, frozen=True):
    """A variable's name, type and constraints. Registering the same declaration is idempotent.

    `history` is the number of changes retained, including the latest. If `session` is set, the variable is removed when
    that session ends.
    """

    name: str
    kind: Kind
    initial: Value
    ge: float | int | None = None
    le: float | int | None = None
    choices: tuple[str, ...] = ()
    max_length: int | None = None
    history: int = 16
    description: str = ""
    session: str | None = None


class Refusal(msgspec.Struct, array_like=True, frozen=True, tag="refused"):
    """The reason a command was rejected. `rule` is a short, stable code; `message` is human-readable.

    Results are cached in client sessions and snapshots, so the message must be deterministic. Code reads only `rule`.

    Rules: type, finite, ge, le, choices, max_length, name, declaration, history, metadata, unknown, conflict, limit,
    session, malformed.
    """

    subject: str
    rule: str
    message: str


class RefusedByRule(Refused):
    """A command broke a rule; nothing was or will be applied. `refusal` says which."""

    def __init__(self, refusal: Refusal) -> None:
        self.refusal = refusal
        super().__init__(refusal.message)


def refuse(subject: str, rule: str, problem: str) -> RefusedByRule:
    """Create the exception for a violated rule."""
    return RefusedByRule(Refusal(subject, rule, f"{subject}: {problem} (rule: {rule})"))


def checked_value(declaration: Declaration, value: Any) -> Value:
    """Validate a value and return its stored form. Raises RefusedByRule."""
    name, kind = declaration.name, declaration.kind
    if kind == "float" and type(value) is int and _INT_MIN <= value <= _INT_MAX:
        value = float(value)
    # Compare exact types, because isinstance would accept a bool as an int.
    given = type(value).__name__
    if type(value) is Json:
        given = "dict" if value.text.startswith(b"{") else "list"
    if type(value) is not _TYPES.get(kind, Json) or (type(value) is Json and given != kind):
        raise refuse(name, "type", f"{_short_repr(value)} is a {given}, the variable is a {kind}")
    if isinstance(value, (float, int)):
        _check_number(declaration, value)
    elif isinstance(value, str):
        _check_string(declaration, value)
    elif isinstance(value, Json) and len(value.text) > MAX_JSON_BYTES:
        raise refuse(name, "max_length", f"{len(value.text)} bytes exceed the limit of {MAX_JSON_BYTES}")
    return cast("Value", value)


def open_range(declaration: Declaration) -> tuple[type, float, float] | None:
    """Return the exact type and inclusive bounds within which a number needs no further validation.

    NaN fails every bound. Returns None for non-numeric variables; use `checked_value` for those.
    """
    if declaration.kind not in ("float", "int"):
        return None
    low, high = (-sys.float_info.max, sys.float_info.max) if declaration.kind == "float" else (_INT_MIN, _INT_MAX)
    return (
        _TYPES[declaration.kind],
        low if declaration.ge is None else max(low, declaration.ge),
        high if declaration.le is None else min(high, declaration.le),
    )


def longest_text(declaration: Declaration) -> int:
    """Return the length up to which an ASCII string needs no further validation, or -1 for other types."""
    if declaration.kind != "str":
        return -1
    return MAX_TEXT_LENGTH if declaration.max_length is None else declaration.max_length


def checked_declaration(declaration: Declaration) -> Declaration:
    """Validate a declaration and convert its numbers to the variable's type. Raises RefusedByRule."""
    name, kind = declaration.name, declaration.kind
    if len(name) > MAX_NAME_LENGTH or not _NAME.fullmatch(name):
        raise refuse(
            _short_repr(name),
            "name",
            f"a name must start with a letter and have at most {MAX_NAME_LENGTH} letters, digits and _ . / : -",
        )
    if kind not in KINDS:
        raise refuse(name, "declaration", f"{_short_repr(kind)} is not one of the types {', '.join(KINDS)}")
    ge, le = (_checked_bound(declaration, rule) for rule in ("ge", "le"))
    if ge is not None and le is not None and ge > le:
        raise refuse(name, "declaration", f"ge={ge} is above le={le}")
    choices = declaration.choices
    if choices and kind not in ("choice", "module"):
        raise refuse(name, "declaration", f"choices apply only to the types choice and module, not {kind}")
    if kind == "choice" and not choices:
        raise refuse(name, "declaration", "a variable of type choice needs choices")
    if len(choices) > MAX_CHOICES or len(set(choices)) != len(choices):
        raise refuse(name, "declaration", f"choices must be distinct, and at most {MAX_CHOICES}")
    for choice in choices:
        if len(choice) > MAX_NAME_LENGTH:
            raise refuse(name, "declaration", f"a choice may have at most {MAX_NAME_LENGTH} characters")
        check_text(name, choice)
    if declaration.max_length is not None and (kind != "str" or not 0 <= declaration.max_length <= MAX_TEXT_LENGTH):
        raise refuse(name, "declaration", f"max_length applies only to type str, and must be 0 to {MAX_TEXT_LENGTH}")
    if not 1 <= declaration.history <= MAX_HISTORY:
        raise refuse(name, "history", f"history must be 1 to {MAX_HISTORY} changes, not {declaration.history}")
    if len(declaration.description) > MAX_METADATA_LENGTH:
        raise refuse(name, "declaration", f"the description has more than {MAX_METADATA_LENGTH} characters")
    check_text(name, declaration.description)
    bounded = msgspec.structs.replace(declaration, ge=ge, le=le)
    return msgspec.structs.replace(bounded, initial=checked_value(bounded, declaration.initial))


def checked_metadata(subject: str, metadata: Mapping[str, str]) -> dict[str, str]:
    """Validate metadata and return it sorted by key. Raises RefusedByRule."""
    if len(metadata) > MAX_METADATA_KEYS:
        raise refuse(subject, "metadata", f"{len(metadata)} keys exceed the limit of {MAX_METADATA_KEYS}")
    for key, value in metadata.items():
        if type(key) is not str or type(value) is not str or len(key) + len(value) > MAX_METADATA_LENGTH:
            raise refuse(
                subject,
                "metadata",
                f"{_short_repr(key)} must be a string of at most {MAX_METADATA_LENGTH} characters, including the key",
            )
        check_text(subject, key + value)
    return dict(sorted(metadata.items()))


def difference(known: Declaration, given: Declaration) -> str | None:
    """Describe the differences between two declarations, or return None if they are equal."""
    differing = [
        f"{field} is {_stable_repr(getattr(known, field))}, not {_stable_repr(getattr(given, field))}"
        for field in Declaration.__struct_fields__
        # Compare types too, because 1, 1.0 and True are different values for a variable.
        if (type(getattr(known, field)), getattr(known, field)) != (type(getattr(given, field)), getattr(given, field))
    ]
    return "; ".join(differing) or None


def _check_number(declaration: Declaration, value: float) -> None:
    name = declaration.name
    if type(value) is float and not math.isfinite(value):
        raise refuse(name, "finite", f"{value} is not finite")
    if type(value) is int and not _INT_MIN <= value <= _INT_MAX:
        raise refuse(name, "type", "the number needs more than 64 bits")
    if declaration.ge is not None and value < declaration.ge:
        raise refuse(name, "ge", f"{value} is below {declaration.ge}")
    if declaration.le is not None and value > declaration.le:
        raise refuse(name, "le", f"{value} is above {declaration.le}")


def _check_string(declaration: Declaration, value: str) -> None:
    name, kind = declaration.name, declaration.kind
    check_text(name, value)
    if kind == "str":
        limit = longest_text(declaration)
        if len(value) > limit:
            raise refuse(name, "max_length", f"{len(value)} characters exceed the limit of {limit}")
    elif declaration.choices:
        if value not in declaration.choices:
            raise refuse(
                name,
                "choices",
                f"{_short_repr(value)} is not one of {', '.join(map(_short_repr, declaration.choices))}",
            )
    elif len(value) > MAX_NAME_LENGTH or not _MODULE.fullmatch(value):
        raise refuse(name, "type", f"{_short_repr(value)} is not a dotted module name")


def _checked_bound(declaration: Declaration, rule: str) -> float | int | None:
    bound: float | int | None = getattr(declaration, rule)
    if bound is None:
        return None
    if declaration.kind not in ("float", "int"):
        raise refuse(declaration.name, "declaration", f"{rule} applies only to numbers, not to type {declaration.kind}")
    free = Declaration(declaration.name, declaration.kind, 0)
    try:
        checked_value(free, bound)
    except RefusedByRule as error:
        raise refuse(declaration.name, "declaration", f"{rule}={_stable_repr(bound)}: {error}") from None
    return float(bound) if declaration.kind == "float" else bound


def check_text(subject: str, text: str) -> None:
    """Reject a string that cannot be encoded as UTF-8."""
    # A lone surrogate cannot be encoded, so it cannot be replicated.
    if not text.isascii():
        try:
            text.encode()
        except UnicodeEncodeError:
            raise refuse(subject, "type", "the text has a character that can't be encoded") from None


def _short_repr(value: Any) -> str:
    text = _stable_repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def _stable_repr(value: Any) -> str:
    """Like `repr`, but independent of which characters a Python version considers printable."""
    if type(value) is Json:
        return _short_repr(value.text.decode(errors="replace")).strip("'")
    if type(value) is tuple:
        return f"({', '.join(map(_stable_repr, value))}{',' if len(value) == 1 else ''})"
    if type(value) is not str or value.isascii():
        return repr(value)
    quote = '"' if "'" in value and '"' not in value else "'"
    text = value.replace("\\", "\\\\").replace(quote, f"\\{quote}")
    return f"{quote}{_UNPRINTABLE.sub(lambda found: ascii(found[0])[1:-1], text)}{quote}"
