"""Model servers on this host that nobody has configured: found where they usually listen, if that is asked for.

Nothing but these ports of the loopback interface is ever looked at, and a server that wants a key is left alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import msgspec

from meshnode.core.config.models import ModelSettings, checked
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import ConfigError, MeshError
from meshnode.models.http_client import Server

USUAL = {"vLLM": 8000, "llama.cpp": 8080, "Ollama": 11434}
TIMEOUT_S = 2.0


class _Model(msgspec.Struct):
    id: str


class _Models(msgspec.Struct):
    data: list[_Model]


async def discover(ports: Iterable[int]) -> dict[str, ModelSettings]:
    """What is served there, by the servers' own names; of two of a name the first."""
    found: dict[str, ModelSettings] = {}
    for port, names in zip(ports, await asyncio.gather(*map(_names_at, ports)), strict=True):
        for name in names:
            try:
                found.setdefault(name, checked(name, {"base": _base(port)}))
            except ConfigError:
                continue  # the path of a file, say: no name that could be asked for
    return found


async def _names_at(port: int) -> list[str]:
    server = Server(_base(port), {}, connect_timeout_s=TIMEOUT_S)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reply = await server.get("models")
        return [model.id for model in msgspec.json.decode(reply.body or b"", type=_Models).data]
    except (MeshError, TimeoutError, *UNDECODABLE):
        return []  # nobody, or somebody else
    finally:
        await server.aclose()


def _base(port: int) -> str:
    return f"http://127.0.0.1:{port}/v1"
