"""Hashes the prefixes of a request's prompt, in any API format. Equal prompts give equal hashes on every node.

The prompt is hashed as JSON text, without tokenizing it. Blocks grow geometrically, so even a long prompt has few.
"""

from __future__ import annotations

import re
from typing import NamedTuple
from zlib import crc32

import msgspec

from meshnode.errors import InvalidInput
from meshnode.models.json_bodies import encode
from meshnode.models.request_types import Call

#: Where blocks end, in bytes: doubling up to 1 KiB, then growing by the square root of 2 up to 1 MiB.
_BLOCK_ENDS = (*(2**power for power in range(5, 10)), *(round(2 ** (half / 2)) for half in range(20, 41)))
_SHARED_FRACTION = 0.75  # the rest of a prompt is assumed to be specific to the request
#: The prompt fields of all formats, in the order in which servers render them.
_PROMPT_FIELDS = ("tools", "system", "instructions", "messages", "input", "prompt", "query")
#: Claude Code starts its system prompt with a line for Anthropic's billing, which differs in every request.
_BILLING_LINE = re.compile(r"\Ax-anthropic-billing-header:[^\n]*\n?")
_FIND_BILLING_LINE = re.compile(rb'"x-anthropic-billing-header:').search
_BILLING_LINE_WITHIN_BYTES = 256


class Block(NamedTuple):
    """A part of a prompt. id: identifies the whole prefix that ends with this block."""

    id: int
    size_bytes: int


class Prompt(NamedTuple):
    """A prompt split into complete blocks.

    key_blocks: the number of blocks that form its routing key. size_bytes: the size of the whole prompt.
    """

    model: str
    blocks: list[Block]
    key_blocks: int
    size_bytes: int


def without_billing_line(call: Call) -> Call:
    """Remove Claude Code's billing line from a Messages request, as it defeats prefix caches. Raises InvalidInput."""
    given = call.fields.get("system")
    if given is None or not _FIND_BILLING_LINE(memoryview(given)[:_BILLING_LINE_WITHIN_BYTES]):
        return call
    match msgspec.json.decode(given):
        case str(text):
            system: object = _BILLING_LINE.sub("", text)
        case [{"text": str(text)} as first, *others]:
            rest = _BILLING_LINE.sub("", text)
            system = [{**first, "text": rest}, *others] if rest else others
        case _:
            return call
    return msgspec.structs.replace(call, body=encode({**call.fields, "system": system}))


def prompt_of(call: Call) -> Prompt:
    """Split a request's prompt into blocks.

    The routing key covers the largest power of two within the first three quarters of the prompt. Requests that differ
    only at the end thus share a key, and that of a conversation changes only when its length doubles.
    """
    try:
        call = without_billing_line(call) if call.form == "messages" else call
        text = memoryview(b"".join([call.fields.get(name, b"") for name in _PROMPT_FIELDS]))
    except InvalidInput:
        return Prompt(call.model, [], 0, 0)  # the server reports the invalid body
    blocks: list[Block] = []
    start, key_blocks, checksum = 0, 0, crc32(call.model.encode())
    for end in _BLOCK_ENDS:
        if end > len(text):
            break
        checksum = crc32(text[start:end], checksum)
        blocks.append(Block(end << 32 | checksum, end - start))
        if end.bit_count() == 1 and end <= _SHARED_FRACTION * len(text):
            key_blocks = len(blocks)
        start = end
    return Prompt(call.model, blocks, key_blocks, len(text))
