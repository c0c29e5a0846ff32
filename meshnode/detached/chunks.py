"""Stores a long stream of bytes, such as a project's files, as consecutive parts of a run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator
from typing import TypeAlias

from meshnode.errors import StorageError
from meshnode.storage.copies import Delta, Part, Section

CHUNK_BYTES = 1 << 20  # every chunk but the last is this long, so an offset gives its number

#: Returns the page of one run's section that starts after a key.
Read: TypeAlias = Callable[[Section, int], Awaitable[Delta]]


async def chunk_parts(first: int, content: AsyncIterable[bytes]) -> AsyncIterator[Part]:
    """Cut a stream into parts, numbered from `first`."""
    pending, number = bytearray(), first
    async for data in content:
        pending += data
        while len(pending) >= CHUNK_BYTES:
            yield Part(number, bytes(pending[:CHUNK_BYTES]))
            del pending[:CHUNK_BYTES]
            number += 1
    if pending:
        yield Part(number, bytes(pending))


async def read_chunks(read: Read, first: int, start: int, end: int) -> AsyncIterator[bytes]:
    """Yield the bytes from `start` to `end` of a stream that `chunk_parts` has cut. Raises StorageError."""
    if end <= start:
        return
    for at in range(start - start % CHUNK_BYTES, end, CHUNK_BYTES):
        yield (await required_part(read, first + at // CHUNK_BYTES))[max(0, start - at) : end - at]


async def read_part(read: Read, number: int) -> bytes | None:
    """Return a part's data, or None if there is no such part."""
    found = (await read("parts", number - 1)).parts
    return found[0].data if found and found[0].number == number else None


async def required_part(read: Read, number: int) -> bytes:
    """Return a part's data. Raises StorageError if there is no such part."""
    if (data := await read_part(read, number)) is None:
        raise StorageError("the stored run is incomplete; submit it again")
    return data


async def read_in_thread[T](chunks: Iterator[T]) -> AsyncIterator[T]:
    """Iterate over a blocking source without blocking the event loop."""
    while (chunk := await asyncio.to_thread(next, chunks, None)) is not None:
        yield chunk
