"""The values of a sweep: their syntax, their combinations, and their place in arguments and folder names."""

from __future__ import annotations

import itertools
import math
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TypeAlias
from urllib.parse import quote

import msgspec

from meshnode.core.text.redaction import hide_in_arguments
from meshnode.errors import InvalidInput

MAX_MEMBERS = 1000
MAX_FOLDER_BYTES = 200

Each: TypeAlias = Mapping[str, Iterable[object]]
Values: TypeAlias = dict[str, str]

_NAME = r"[A-Za-z_][A-Za-z0-9_-]{0,63}"
_PLACEHOLDER = re.compile(rf"\{{\{{({_NAME})\}}\}}|(?<!\$)\{{({_NAME})\}}")  # `${name}` is the shell's
_RANGE = re.compile(r"(-?[0-9]{1,20})\.\.(-?[0-9]{1,20})")


def parse(options: Iterable[str]) -> dict[str, list[str]]:
    r"""Parse options such as "model=a,b" and "seed=1..4". `\,` is a comma within a value. Raises InvalidInput."""
    each: dict[str, Iterable[str]] = {}
    for name, _, listed in (option.partition("=") for option in options):
        items = [one.replace("\\,", ",") for one in re.split(r"(?<!\\),", listed)]
        if name in each or not all(items):
            raise InvalidInput(f"--each {name}: give each name once and no empty value, as in model=a,b or seed=1..4")
        each[name] = itertools.chain.from_iterable(map(_expand, items))
    return as_strings(each)


def _expand(item: str) -> Iterable[str]:
    if (ends := _RANGE.fullmatch(item)) and int(ends[1]) <= int(ends[2]):
        width = len(ends[1]) if ends[1].startswith("0") else 0
        return (str(number).zfill(width) for number in range(int(ends[1]), int(ends[2]) + 1))
    if ".." in item and re.fullmatch(r"-?[0-9][0-9.-]*", item):
        raise InvalidInput(f"--each: {item} is not a range; give two integers, the smaller first, or list the values")
    return [item]


def as_strings(each: Each) -> dict[str, list[str]]:
    """Return the values as strings, and of too many only enough to reject them. Raises InvalidInput."""
    if not isinstance(each, Mapping) or any(
        isinstance(one, str) or not isinstance(one, Iterable) for one in each.values()
    ):
        raise InvalidInput('each: give a list of values for each name, as in {"seed": [1, 2]}')
    return {name: list(map(str, itertools.islice(values, MAX_MEMBERS + 1))) for name, values in each.items()}


def combinations(each: Mapping[str, Sequence[str]], templates: Iterable[str]) -> list[Values]:
    """Return each member's values; the last name varies fastest. Raises InvalidInput."""
    used = {found[2] for text in templates for found in _PLACEHOLDER.finditer(text)}
    for name, values in each.items():
        if not re.fullmatch(_NAME, name):
            raise InvalidInput(f"--each: {name!r} is not a valid name; use letters, digits, '_' and '-'")
        if name not in used:
            raise InvalidInput(f"--each {name} is unused; write {{{name}}} in an argument, --env or --input")
        if not values or len(set(values)) < len(values):
            raise InvalidInput(f"--each {name}: give at least one value, and each only once")
    if not each or math.prod(map(len, each.values())) > MAX_MEMBERS:
        raise InvalidInput(f"a sweep may have 1 to {MAX_MEMBERS:,} members; change the values of --each")
    return [dict(zip(each, chosen, strict=True)) for chosen in itertools.product(*each.values())]


def fill(template: str, values: Mapping[str, str]) -> str:
    """Replace `{NAME}` with its value, and `{{NAME}}` with `{NAME}`. All other braces stay, as JSON needs."""
    return _PLACEHOLDER.sub(lambda one: one[0][1:-1] if one[1] in values else values.get(one[2], one[0]), template)


def escape(text: str, each: Each) -> str:
    """Return the template that `fill` turns into this text."""
    return _PLACEHOLDER.sub(lambda one: f"{{{one[0]}}}" if (one[1] or one[2]) in each else one[0], text)


def hide_in_values(values: Values, secrets: Sequence[str] = ()) -> Values:
    """Return a member's values for display. secrets: those in its arguments."""
    return {name: hide_in_arguments([f"--{name}", value], secrets)[1] for name, value in values.items()}


def key_of(value: object) -> bytes:
    """Return a hashable form of a JSON value, in which the order of names does not matter."""
    return msgspec.json.encode(value, order="sorted")


def folder_names(members: Mapping[str, Values]) -> dict[str, str]:
    """Return a folder name such as "model=a,seed=1" for each run id.

    One that is too long, or that a file system could confuse with another, ends in the member's number.
    """

    def safe(text: str) -> str:
        return re.sub(r"[^\w.:+@-]", lambda found: quote(found[0], safe="").replace("~", "%7E"), text)

    names = {run: ",".join(f"{safe(k)}={safe(v)}" for k, v in values.items()) for run, values in members.items()}
    folded = {run: unicodedata.normalize("NFKD", name).casefold() for run, name in names.items()}
    counts = Counter(folded.values())
    for run, name in names.items():
        if counts[folded[run]] > 1 or not 0 < len(name.encode()) <= MAX_FOLDER_BYTES:
            names[run] = f"{name.encode()[:MAX_FOLDER_BYTES].decode(errors='ignore')}~{safe(run.rpartition('.')[2])}"
    return names
