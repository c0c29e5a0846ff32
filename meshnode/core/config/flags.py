"""The part of a setting's declaration that describes it to the command line and in the reference."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pydantic.fields import FieldInfo


@dataclass(frozen=True, slots=True)
class Flag:
    """Marks a setting that has a flag.

    metavar: the placeholder of its value; by default its choices, or none for a switch.
    name: the flag, if it is not the setting's name with dashes.
    """

    metavar: str | None = None
    name: str | None = None


@dataclass(frozen=True, slots=True)
class Unset:
    """Describes the behavior of a setting whose default is None or empty."""

    text: str


def flag_of(field: FieldInfo) -> Flag | None:
    """Return a setting's flag, if it has one."""
    return next((one for one in field.metadata if isinstance(one, Flag)), None)


def flag_name(name: str, field: FieldInfo) -> str:
    """Return a setting's flag, such as "--mesh-key". Without one, it is the name that the flag would have."""
    flag = flag_of(field)
    return (flag and flag.name) or f"--{name.replace('_', '-')}"


def default_text(field: FieldInfo) -> str:
    """Describe a setting's default."""
    if unset := next((one for one in field.metadata if isinstance(one, Unset)), None):
        return unset.text
    match field.default:
        case bool(value):
            return str(value).lower()
        case float(value):
            return f"{value:g}"
        case value if hasattr(value, "human_readable"):  # a ByteSize
            return str(value.human_readable()).replace(".0", "")
        case value:
            return "none" if value in (None, (), {}) else str(value)
