"""Responses in the formats of vendors whose requests the gateway only passes on, as their API references give them."""

from __future__ import annotations

import asyncio
import base64
import json
import struct
import zlib

import httpx

from tests.meshnode.models.stub import RecordedRequest, StubHandler, Write


def aws_event(kind: str, payload: dict, *, header: str = ":event-type") -> bytes:
    pairs = {header: kind, ":message-type": "event" if header == ":event-type" else "exception"}
    headers = b"".join(
        bytes([len(name)]) + name.encode() + struct.pack(">BH", 7, len(value)) + value.encode()
        for name, value in pairs.items()
    )
    body = json.dumps(payload).encode()
    prelude = struct.pack(">II", 16 + len(headers) + len(body), len(headers))
    message = prelude + struct.pack(">I", zlib.crc32(prelude)) + headers + body
    return message + struct.pack(">I", zlib.crc32(message))


def aws_chunk(payload: dict) -> bytes:
    return aws_event("chunk", {"bytes": base64.b64encode(json.dumps(payload).encode()).decode()})


def lines(*payloads: dict) -> list[bytes]:
    return [json.dumps(one).encode() + b"\n" for one in payloads]


def chunked(content_type: str, *chunks: bytes, gate: asyncio.Event | None = None) -> StubHandler:
    """Stream chunks. gate: must be set before the last one is sent."""

    async def handler(_: RecordedRequest, write: Write) -> None:
        await write(f"HTTP/1.1 200 OK\r\ncontent-type: {content_type}\r\ntransfer-encoding: chunked\r\n\r\n".encode())
        for number, chunk in enumerate(chunks, 1):
            if gate is not None and number == len(chunks):
                await gate.wait()
            await write(b"%x\r\n%s\r\n" % (len(chunk), chunk))
        await write(b"0\r\n\r\n")

    return handler


def redirected(gateway, url: str, body: dict, headers: dict | None = None, **target) -> httpx.Request:
    """Build a request as the hooks redirect it."""
    headers = {**(headers or {}), "x-meshnode-target": json.dumps({"url": url, **target})}
    return httpx.Request("POST", f"{gateway.environment['_MESHNODE_JOB_GATEWAY']}/to", json=body, headers=headers)


async def post(gateway, url: str, body: dict, headers: dict | None = None, **target) -> httpx.Response:
    async with httpx.AsyncClient(verify=False, timeout=60, trust_env=False) as client:
        return await client.send(redirected(gateway, url, body, headers, **target))
