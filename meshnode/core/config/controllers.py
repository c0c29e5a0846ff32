"""The `[controllers.NAME]` sections: the mode and bounds of each controller.

[controllers.workers]
mode = "act"
max = 8
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Literal, TypeAlias, get_args

import msgspec

from meshnode.core.config.validation import parse_section
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import ConfigError

Kind: TypeAlias = Literal["workers", "models", "cache", "limits"]
Mode: TypeAlias = Literal["off", "advise", "act"]
KINDS: tuple[Kind, ...] = get_args(Kind)

_SIZE = re.compile(r"(\d+(?:\.\d+)?)\s*([kmgt]?)(i?)b?", re.IGNORECASE)


class ControllerSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of one controller. `min` and `max` bound the tuned parameter; None keeps its default bound."""

    mode: Mode = "advise"
    min: float | None = None
    max: float | None = None


def kind_of(name: str) -> Kind:
    """Return the controller kind with this name. Raises ConfigError."""
    for kind in KINDS:
        if kind == name:
            return kind

    hint = did_you_mean(name, KINDS, cutoff=0.0)
    raise ConfigError(f"there is no controller {name!r}; {hint} There are {', '.join(KINDS)}")


def parse_controller_section(kind: Kind, values: Any) -> ControllerSettings:
    """Validate one section. Raises ConfigError naming the section, the setting and the rule."""
    if not isinstance(values, Mapping):
        raise ConfigError(f'controllers.{kind}: must be a section; write [controllers.{kind}], then mode = "act"')
    given = {**values, **{name: _number(kind, name, values[name]) for name in ("min", "max") if name in values}}
    settings = parse_section(f"controllers.{kind}", given, ControllerSettings)
    minimum, maximum = settings.min, settings.max
    if kind == "models" and (minimum, maximum) != (None, None):
        raise ConfigError("controllers.models has no min and max: it chooses among the models listed in any_of")
    if minimum is not None and maximum is not None and minimum > maximum:
        raise ConfigError(f"controllers.{kind}: min {minimum:g} is above max {maximum:g}")
    return settings


def read(sections: Mapping[str, Any]) -> dict[Kind, ControllerSettings]:
    """Validate all sections. Raises ConfigError."""
    return {kind_of(name): parse_controller_section(kind_of(name), values) for name, values in sections.items()}


def _number(kind: Kind, name: str, value: Any) -> float | None:
    if value is None:
        return None
    if isinstance(value, str) and kind == "cache" and (size := _SIZE.fullmatch(value.strip())):
        base = 1024 if size[3] else 1000
        value = float(size[1]) * base ** " kmgt".index(size[2].lower() or " ")
    if isinstance(value, bool) or not isinstance(value, int | float) or not 1 <= value < 1e15 or value != int(value):
        form = '"64MiB"' if kind == "cache" else "an integer"
        raise ConfigError(f"controllers.{kind}.{name}: expected {form}, at least 1, got {value!r}")
    return float(value)
