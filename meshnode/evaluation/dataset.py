"""Reads examples lazily from a list, an iterator, a third-party table or data files."""

from __future__ import annotations

import asyncio
import hashlib
import time
from base64 import b64decode
from collections.abc import AsyncIterable, AsyncIterator, Iterable, Iterator, Mapping, Sequence, Sized
from itertools import islice
from pathlib import Path
from typing import Any

from meshnode.core.serialization import pack
from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets import DataFiles
from meshnode.evaluation.datasets.columnar import rows_of
from meshnode.evaluation.datasets.file_source import MAX_LINE_BYTES as MAX_LINE_BYTES
from meshnode.evaluation.datasets.file_source import check_encoding
from meshnode.programs.adapters import default_adapter

#: The input of `evaluate`: one or more paths (see `meshnode.evaluation.datasets`), or any iterable of examples.
type Examples = str | Path | Iterable[Any] | AsyncIterable[Any]

BATCH = 64
BATCH_S = 0.02  # emit a partial batch after this long
ORIGINAL = "\0original"  # the key of `_Fields.original` in a serialized example
_SCALARS = frozenset({str, int, float, bool, type(None)})


class _Fields(dict[str, Any]):
    """An example's plain fields. original: see `ProgramAdapter.original_of`; a copy, such as a demo, has none."""

    __slots__ = ("original",)
    original: bytes


def size_of(examples: Examples) -> int | None:
    """Return the number of examples, if it is known without reading them."""
    return len(examples) if isinstance(examples, Sized) and _files_of(examples) is None else None


def can_be_read_again(examples: Examples) -> bool:
    """Return whether the examples are known to outlast an iteration."""
    files = examples if isinstance(examples, DataFiles) else _files_of(examples)
    return isinstance(examples, Sized) if files is None else files.can_be_read_again


async def batches(examples: Examples, limit: int | None = None) -> AsyncIterator[Sequence[Any]]:
    """Yield up to `limit` examples in order, in small batches. A source that may block is read in a thread."""
    if isinstance(examples, AsyncIterable):
        count = 0
        async for example in examples:
            yield (example,)
            if (count := count + 1) == limit:
                break
        return
    rows = _files_of(examples) or rows_of(examples)
    if isinstance(rows, Sequence):
        rows = rows if limit is None else rows[:limit]
        for start in range(0, len(rows), BATCH):
            yield rows[start : start + BATCH]
    else:
        source = islice(_iterate(rows), limit)
        while batch := await asyncio.to_thread(_take, source):
            yield batch


async def read_all(examples: Examples) -> list[Mapping[str, Any]]:
    """Read all examples into memory, as mappings. Raises InvalidInput."""
    found = [example async for batch in batches(examples) for example in batch]
    return [as_mapping(example, index) for index, example in enumerate(found)]


def with_encoding(examples: Examples, encoding: str | None) -> Examples:
    """Apply the option `encoding` to examples that are data files. Raises InvalidInput."""
    if encoding is None:
        return examples
    check_encoding(encoding)
    files = examples if isinstance(examples, DataFiles) else _files_of(examples)
    return examples if files is None else files.with_default_encoding(encoding)


def _files_of(examples: Any) -> DataFiles | None:
    """Return the data files if `examples` is a path or a list of paths, otherwise None."""
    if isinstance(examples, str | Path):
        return DataFiles([examples])
    if isinstance(examples, list | tuple) and examples and all(isinstance(one, str | Path) for one in examples):
        return DataFiles(examples)
    return None


def _iterate(rows: Iterable[Any]) -> Iterator[Any]:
    try:
        return iter(rows)
    except TypeError:
        raise InvalidInput(
            f"the examples are a {type(rows).__name__}; give a list of dicts, or the path of a data file"
        ) from None


def _take(source: Iterator[Any]) -> list[Any]:
    batch: list[Any] = []
    until = time.monotonic() + BATCH_S
    for example in source:
        batch.append(example)
        if len(batch) == BATCH or time.monotonic() >= until:
            break
    return batch


def as_mapping(example: Any, index: int) -> Mapping[str, Any]:
    """The example's fields. Raises InvalidInput if it has none."""
    if (fields := fields_of(example)) is None:
        raise InvalidInput(
            f"example {index} is a {type(example).__name__}; give a dict of the program's inputs and labels"
        )
    if ORIGINAL in fields:
        own = dict(fields)
        original = own.pop(ORIGINAL)
        return with_original(own, original if isinstance(original, bytes) else None)
    adapter = default_adapter()
    if adapter is None or type(fields) is _Fields:
        return fields
    is_plain = fields is example and _SCALARS.issuperset(map(type, fields.values()))
    return fields if is_plain else with_original(fields, adapter.original_of(example, fields))


def with_original(fields: Mapping[str, Any], original: bytes | None) -> Mapping[str, Any]:
    """Return fields for which `original_of` gives this value."""
    if original is None:
        return fields
    result = _Fields(fields)
    result.original = original
    return result


def original_of(fields: Mapping[str, Any]) -> bytes | None:
    """Return what `as_mapping` has kept of an example besides these fields."""
    return fields.original if type(fields) is _Fields else None


def packed_with_original(fields: Mapping[str, Any], index: int) -> bytes:
    """Serialize an example as the pair (fields, original), for a worker that inspects it."""
    return pack([dict(fields), original_of(fields)], name=f"example {index}")


def serializable(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return a dict that includes the original, to send or store. `as_mapping` reverses that."""
    original = original_of(fields)
    return dict(fields) if original is None else {**fields, ORIGINAL: original}


def fields_of(example: Any) -> Mapping[str, Any] | None:
    """Return the fields of a mapping or a dspy.Example, or None for anything else."""
    if isinstance(example, Mapping):
        return example
    to_dict = getattr(example, "toDict", None)
    return to_dict() if callable(to_dict) else None


def packed_pair(given: Mapping[str, Any], index: int) -> tuple[bytes, bytes]:
    """Return the example and the prediction of an input to score: objects, or their packed form in base64."""
    try:
        example, prediction = (
            b64decode(one) if isinstance(one, str) else pack({**one}) for one in (given["example"], given["prediction"])
        )
    except KeyError, TypeError, ValueError:
        raise InvalidInput(f"example {index}: with `predictions`, give two objects: example and prediction") from None
    return example, prediction


def digest_of(packed: bytes) -> bytes:
    """Return the digest by which runs recognize a packed example."""
    return hashlib.sha256(packed).digest()[:16]
