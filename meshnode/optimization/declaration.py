"""The form in which `options` declares a search's option, and what is derived from it.

    seed: Annotated[int, INTEGER, Flag("N", "--random-seed"), Option("The seed of all random choices.", 0)]

That field is the Python argument, the HTTP field, the flag with its help, and a row of docs/search-options.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple, get_args

import msgspec

from meshnode.core.config.flags import Flag
from meshnode.errors import InvalidInput
from meshnode.evaluation.options import Rule


@dataclass(frozen=True)
class Option:
    """help: what it means. unset: what happens without it, if `default` does not say.

    inline: the type in which another process must send it, because a string would be read as a path on this node.
    """

    help: str
    default: Any = None
    unset: str = ""
    inline: Any = None

    @property
    def default_text(self) -> str:
        """The default in words; empty if it is to do nothing."""
        return self.unset or ("" if self.default is None or self.default is False else str(self.default).lower())


class Declared(NamedTuple):
    """One option. kind: its type. flag: None if the command line lacks it."""

    name: str
    kind: Any
    option: Option
    rule: Rule | None
    flag: Flag | None

    @property
    def flag_name(self) -> str:
        """Its flag, such as "--test-share"; empty if it has none."""
        if self.flag is None:
            return ""
        return self.flag.name or f"--{self.name.replace('_', '-')}"


@cache
def declared_in(options: type) -> dict[str, Declared]:
    """Return the fields of a TypedDict that have an `Option`."""
    found = {}
    for name, hint in options.__annotations__.items():
        parts: dict[type, Any] = {type(one): one for one in get_args(hint)}
        if Option in parts:
            found[name] = Declared(name, get_args(hint)[0], parts[Option], parts.get(Rule), parts.get(Flag))
    return found


def with_defaults(options: type, given: Mapping[str, Any]) -> dict[str, Any]:
    """Add the default of each option that is not given."""
    return {name: one.option.default for name, one in declared_in(options).items()} | dict(given)


def require_inline(options: type, given: Mapping[str, Any]) -> None:
    """Raise InvalidInput unless the options from another process hold their own data."""
    for name, one in declared_in(options).items():
        if one.option.inline is not None and given.get(name) is not None:
            try:
                msgspec.convert(given[name], one.option.inline)
            except msgspec.ValidationError as error:
                raise InvalidInput(f"{name}: {error}; send examples as a list of objects, and a state as one") from None
