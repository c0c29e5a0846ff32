"""Makes arbitrary user strings and exception messages safe to serialize.

Python strings can contain lone surrogates, for example from a truncated response or a file name in a legacy encoding,
which UTF-8 cannot encode. They are escaped as in tracebacks (`\\ud83d`); JSON decodes that back to the original.
"""

from __future__ import annotations

from typing import Any

#: Exception messages are truncated to this length.
MESSAGE_CHARACTERS = 4_000

_name = type.__dict__["__name__"].__get__  # a metaclass may override __name__


def readable(text: str) -> str:
    """Return the string with lone surrogates escaped, so that it encodes as UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return text.encode(errors="backslashreplace").decode()
    return text


def message_of(error: BaseException, most: int = MESSAGE_CHARACTERS) -> str:
    """Return an exception's message, truncated. Safe even if its `__str__` raises."""
    try:
        text = str(error)
        start = str.__getitem__(text, slice(most + 1))  # yields a plain str even for a subclass
    except BaseException as raised:
        return f"(its message can't be shown: {kind_of(raised)})"
    return readable(start if len(start) <= most else f"{start[: most - 1]}…")


def kind_of(error: BaseException) -> str:
    """The name of an exception's type."""
    return str(_name(type(error)))


def with_readable_text[T](message: T) -> T:
    """Copy a struct with `readable` applied to all strings. Raises a msgspec error for mistyped values."""
    import msgspec  # lazy: formatting errors does not need it

    plain = msgspec.to_builtins(message, builtin_types=(bytes,), str_keys=False)
    return msgspec.convert(readable_within(plain), type(message), builtin_types=(bytes,), str_keys=False)


def readable_within(value: Any) -> Any:
    """Apply `readable` to a string, or recursively to the strings in lists and dictionaries."""
    if isinstance(value, str):
        return readable(value)
    if isinstance(value, dict):
        return {readable_within(key): readable_within(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [readable_within(item) for item in value]
    return value
