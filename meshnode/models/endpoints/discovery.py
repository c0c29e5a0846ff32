"""Opt-in discovery of local model servers on their default ports.

Only these loopback ports are probed, and servers that require an API key are skipped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import msgspec

from meshnode.core.config.models import ModelSettings, checked
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import ConfigError, MeshError
from meshnode.models.http_client import HttpConnectionPool

DEFAULT_PORTS = {"vLLM": 8000, "llama.cpp": 8080, "Ollama": 11434}
TIMEOUT_S = 2.0


class _Model(msgspec.Struct):
    id: str


class _Models(msgspec.Struct):
    data: list[_Model]


async def discover(ports: Iterable[int]) -> dict[str, ModelSettings]:
    """Return the models served on these ports, by upstream name. Servers of the same model form a pool."""
    bases: dict[str, list[str]] = {}
    for port, names in zip(ports, await asyncio.gather(*map(_names_at, ports)), strict=True):
        for name in names:
            bases.setdefault(name, []).append(_base(port))
    found: dict[str, ModelSettings] = {}
    for name, urls in bases.items():
        try:
            found[name] = checked(name, {"base": urls})
        except ConfigError:
            continue  # not a valid model name, e.g. a file path
    return found


async def _names_at(port: int) -> list[str]:
    server = HttpConnectionPool(_base(port), {}, connect_timeout_s=TIMEOUT_S)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reply = await server.get("models")
        return [model.id for model in msgspec.json.decode(reply.body or b"", type=_Models).data]
    except (MeshError, TimeoutError, *UNDECODABLE):
        return []  # no model server on this port
    finally:
        await server.aclose()


def _base(port: int) -> str:
    return f"http://127.0.0.1:{port}/v1"
