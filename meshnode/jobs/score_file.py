"""Reads the score that a job's script has written to a file, for `--score FILE:FIELD`."""

from __future__ import annotations

import json
import math
import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from meshnode.core.text.text_files import read_leniently
from meshnode.errors import InvalidInput
from meshnode.shipping.project import Project

MAX_BYTES = 64 << 20
MAX_SUGGESTED = 5


def parse_score(option: str) -> tuple[str, str]:
    """Return the file and the field. Raises InvalidInput."""
    file, _, field = option.rpartition(":")
    if not (file and field and option.isprintable()) or file.startswith(("/", "~")):
        raise InvalidInput(
            f"{option!r} is not a score; give a JSON file, relative to the job's folder, and a field, "
            f"as in results.json:test.accuracy"
        )
    return file, field


def read_score(option: str, folder: Path, workdir: str, submitted: Project) -> float:
    """Return a number from a JSON file, or from its last line. folder: the job's. Blocks. Raises InvalidInput."""
    name, field = parse_score(option)
    file = Path(os.path.realpath(folder / workdir / name))
    if not file.is_relative_to(folder.parent) or not os.path.isfile(file):
        raise InvalidInput(f"the job wrote no file {name}")
    if file.stat().st_mtime_ns == submitted.modified_ns.get(os.path.relpath(file, folder)):
        raise InvalidInput(f"{name} was submitted with the job, which did not write it")
    if file.stat().st_size > MAX_BYTES:
        raise InvalidInput(f"{name} has more than {MAX_BYTES >> 20} MiB")
    try:
        document = _decode(read_leniently(file, limit=MAX_BYTES))
        value = _value_at(document, field)
    except LookupError:
        numbers = ", ".join(islice(_numeric_fields(document), MAX_SUGGESTED))
        raise InvalidInput(f"{name} has no field {field}{numbers and f' (its numbers include {numbers})'}") from None
    except ValueError, RecursionError:
        raise InvalidInput(f"{name} is neither JSON nor JSON Lines") from None
    with suppress(OverflowError):
        if type(value) in (int, float) and math.isfinite(value):
            return float(value)
    raise InvalidInput(f"{field} in {name} is not a finite number")


def _decode(text: str) -> Any:
    with suppress(ValueError):
        return json.loads(text)
    first, *_, last = text.strip().splitlines()
    json.loads(first)  # or it is a document that was cut off
    return json.loads(last)


def _value_at(value: Any, field: str) -> Any:
    """Follow keys and list indexes that are separated by dots. A key may contain dots itself. Raises LookupError."""
    if isinstance(value, list):
        index, _, rest = field.partition(".")
        if index.removeprefix("-").isdecimal():
            return _value_at(value[int(index)], rest) if rest else value[int(index)]
    elif isinstance(value, dict):
        if field in value:
            return value[field]
        for key in value:
            if field.startswith(f"{key}."):
                with suppress(LookupError):
                    return _value_at(value[key], field[len(key) + 1 :])
    raise KeyError(field)


def _numeric_fields(document: Any) -> Iterator[str]:
    """Yield the short names of numeric fields, the shallowest first. Of a list, only the last item counts."""
    pending = deque([("", document)])
    while pending:
        field, value = pending.popleft()
        if len(field) > 60 or not field.isprintable():
            continue
        if isinstance(value, dict):
            pending.extend((f"{field}.{key}", item) for key, item in value.items())
        elif isinstance(value, list) and value:
            pending.append((f"{field}.-1", value[-1]))
        elif field and type(value) in (int, float):
            yield field[1:]
