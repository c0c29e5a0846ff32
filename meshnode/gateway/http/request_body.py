"""Reads a request's body, within limits on its size, its duration and the memory of all bodies together."""

from __future__ import annotations

import asyncio

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.types import Receive, Scope

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.text.json_text import from_json
from meshnode.errors import InvalidInput, TooLarge
from meshnode.gateway.error_formats import Refused, status_of
from meshnode.gateway.http.capacity import Admission
from meshnode.gateway.http.protocol import client_of

BODY_TIMEOUT_S = 120.0
MIN_BYTES_PER_S = 64 * 1024  # extends the timeout of a large body, such as an app pushed over a slow link
BODY_SILENCE_S = 20.0


async def parse_body[T](
    request: Request, kind: type[T], limit: int, *, expected: str = "", user_text: bool = False
) -> T:
    """Read and decode a request's JSON body. Raises as `read_body` and `decode_body` do."""
    return decode_body(await read_body(request, limit), kind, expected=expected, user_text=user_text)


def decode_body[T](content: bytes, kind: type[T], *, expected: str = "", user_text: bool = False) -> T:
    """Decode and validate a JSON body. Raises InvalidInput, which ends with "send `expected`".

    user_text: the body carries users' values, whose strings may have lone surrogates.
    """
    try:
        return from_json(content, kind) if user_text else msgspec.json.decode(content, type=kind)
    except UNDECODABLE as error:
        raise InvalidInput(f"body: {error}; send {expected}" if expected else f"body: {error}") from None


async def read_body(request: Request, limit: int) -> bytes:
    """Return the body of a request to an API route. Raises as `receive_body` does."""
    try:
        return await receive_body(request.scope, request.receive, request.scope["admission"], limit)
    except Refused as error:
        raise HTTPException(status_of(error), str(error)) from None


async def receive_body(scope: Scope, receive: Receive, admission: Admission, limit: int) -> bytes:
    """Return a whole body. Raises TooLarge, Overloaded or Refused (408).

    After an error, the connection discards the rest of the body.
    """
    if (client := client_of(scope)) is not None and not client.is_receiving_body:
        body: bytes = (await receive()).get("body", b"")  # the usual case, which needs no timer
        _reserve(admission, len(body), limit)
        return body
    length = int(dict(scope["headers"]).get(b"content-length", 0))
    _reserve(admission, length, limit)
    loop = asyncio.get_running_loop()
    timeout_s = max(BODY_TIMEOUT_S, length // MIN_BYTES_PER_S)
    deadline = loop.time() + timeout_s
    parts, size = [], 0
    while True:
        try:
            async with asyncio.timeout_at(min(deadline, loop.time() + BODY_SILENCE_S)):
                message = await receive()
        except TimeoutError:
            limits = f"{timeout_s:g} s, without pauses of {BODY_SILENCE_S:g} s"
            raise Refused("too_slow", f"the body must arrive within {limits}") from None
        if message["type"] == "http.disconnect":
            raise InvalidInput("the client disconnected before it had sent the body")
        parts.append(message.get("body", b""))
        size += len(parts[-1])
        if size > length:
            _reserve(admission, size, limit)
        if not message.get("more_body"):
            return b"".join(parts)


def _reserve(admission: Admission, size: int, limit: int) -> None:
    if size > limit:
        raise TooLarge(f"the body exceeds {limit:,} bytes; send a smaller request")
    admission.reserve(size)
