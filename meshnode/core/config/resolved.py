"""A configuration without what made it: what `meshnode start` runs a node with.

pydantic checks the settings once, and would then stay for as long as the node runs: 9.5 MB. So another process reads
them (`meshnode.cli.apart`), and tells the values.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from meshnode.core.config.node import Config


class Settled:
    """The values of a `Config`, by its names; unchangeable, as that is. Made of what `told` gives."""

    __slots__ = ("_json", "_values", "model_fields_set", "sources")

    def __init__(self, told: Mapping[str, Any]) -> None:
        put = object.__setattr__
        values: dict[str, Any] = dict(told["values"])
        values |= {name: tuple(value) for name, value in values.items() if isinstance(value, list)}
        values |= {name: Path(values[name]) for name in told["paths"]}
        put(self, "_json", told["values"])
        put(self, "_values", values)
        put(self, "model_fields_set", frozenset(told["set"]))
        put(self, "sources", told["sources"])

    def __getattr__(self, name: str) -> Any:
        """A setting's value."""
        try:
            return self._values[name]
        except KeyError:
            raise AttributeError(name) from None

    def __setattr__(self, name: str, value: Any) -> None:
        """Refused."""
        raise AttributeError(f"{name}: a configuration does not change")

    def model_dump(self, *, mode: str = "python") -> dict[str, Any]:
        """All values, in plain types for mode "json"."""
        return dict(self._json if mode == "json" else self._values)


def told(config: Config) -> dict[str, Any]:
    """A configuration in plain values that JSON has."""
    return {
        "values": config.model_dump(mode="json"),
        "paths": [name for name, value in dict(config).items() if isinstance(value, Path)],
        "set": sorted(config.model_fields_set),
        "sources": config.sources,
    }
