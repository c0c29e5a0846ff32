"""Shows how a request differs from the nearest recorded one."""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from meshnode.jobs.replay.own_values import FILE_KIND, OwnValue, common_length
from meshnode.jobs.replay.request_keys import essential_body

MAX_COMPARED = 1000  # lines, from the first that differs
MAX_LINES = 30
WIDTH = 160


def lines_of(request: str, values: Sequence[OwnValue]) -> list[str]:
    """Return a line for each field of a JSON request and each line of its strings, with own values by their kind."""
    request = essential_body(request.encode(errors="replace")).decode()
    for kind, text in sorted(set(values), key=lambda value: -len(value.text)):
        if not kind.startswith("time"):  # masked in stored rows only
            request = request.replace(text, f"<{kind if kind.startswith(FILE_KIND) else kind.split()[0]}>")
    with suppress(ValueError, RecursionError):
        return list(_flatten(json.loads(request), ""))
    return request.splitlines()


def similarity(first: Iterable[str], second: Iterable[str]) -> float:
    """Return the share of words that two requests have in common."""
    one, other = (set(re.findall(r"\w+", " ".join(lines))) for lines in (first, second))
    return len(one & other) / (len(one | other) or 1)


def unified_diff(recorded: list[str], new: list[str]) -> list[str]:
    """Return the first hunks of a diff. Long lines are cut to the part that differs."""
    skipped = max(0, common_length(recorded, new) - 1)
    recorded, new = (lines[skipped : skipped + MAX_COMPARED] for lines in (recorded, new))
    shown: list[str] = []
    for hunk in difflib.SequenceMatcher(None, recorded, new).get_grouped_opcodes(1):
        shown.append("@@")
        for tag, old_start, old_end, new_start, new_end in hunk:
            removed, added = recorded[old_start:old_end], new[new_start:new_end]
            if tag == "equal":
                shown += [f" {_cut(line, '')}" for line in removed]
                continue
            for sign, lines, others in (("-", removed, added), ("+", added, removed)):
                pairs = zip(lines[: MAX_LINES // 3], [*others, *[""] * MAX_LINES], strict=False)
                shown += [sign + _cut(line, other) for line, other in pairs]
    return shown if len(shown) <= MAX_LINES else [*shown[:MAX_LINES], "…"]


def _cut(line: str, other: str) -> str:
    start = common_length(line, other) - WIDTH // 3
    if start > 0 and max(len(line), len(other)) > WIDTH:
        line = f"…{line[start:]}"
    return line if len(line) <= WIDTH else f"{line[:WIDTH]}…"


def _flatten(value: Any, path: str) -> Iterator[str]:
    if value and isinstance(value, dict):
        for name, item in value.items():
            yield from _flatten(item, f"{path}.{name}" if path else name)
    elif value and isinstance(value, list):
        for number, item in enumerate(value):
            yield from _flatten(item, f"{path}[{number}]")
    elif isinstance(value, str):
        yield from (f"{path}: {line}" for line in value.split("\n"))
    else:
        yield f"{path} = {json.dumps(value)}"
