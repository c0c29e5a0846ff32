"""Opt-in discovery of local model servers on their default ports.

Only these loopback ports are probed, and servers that require an API key are skipped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from time import monotonic
from typing import Any

import msgspec

from meshnode.core.config.models import Sections, is_model_name, names_server
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.logs import get_logger
from meshnode.core.text.section_names import model_section
from meshnode.errors import MeshError
from meshnode.models.endpoints.ollama_server import OllamaServer, other_spelling
from meshnode.models.http_client import HttpConnectionPool
from meshnode.models.limits.price_list import find_listed

log = get_logger("meshnode.models")

DEFAULT_PORTS = {"vLLM": 8000, "llama.cpp": 8080, "Ollama": 11434}
TIMEOUT_S = 2.0
OUTAGE_S = 3600.0  # the models of a server that has been down for this long are withdrawn


class _Model(msgspec.Struct):
    id: str
    is_free: bool = True
    is_cloud: bool = False


class _Models(msgspec.Struct):
    data: list[_Model]


class Discovery:
    """The models of this machine's servers. A server that is down keeps its models, so that requests wait for it."""

    def __init__(self) -> None:
        self._listed: dict[int, list[_Model]] = {}  # by port
        self._down_since: dict[int, float] = {}
        self._skipped: set[str] = set()  # the messages that were logged

    async def poll(self, *, forget: bool) -> None:
        """Read each server's model list. forget: withdraw the models of those that are down."""
        ports = list(DEFAULT_PORTS.values())
        for port, models in zip(ports, await asyncio.gather(*map(_models_at, ports)), strict=True):
            before = {model.id for model in self._listed.get(port, ())}
            if models is None and before and not forget:
                if port not in self._down_since:
                    log.warning("a local model server is down; its models stay offered", server=_base(port))
                if monotonic() < self._down_since.setdefault(port, monotonic()) + OUTAGE_S:
                    continue
            if self._down_since.pop(port, None) is not None and models is not None:
                log.info("a local model server is back", server=_base(port))
            self._listed[port] = models or []
            for name in sorted(before ^ {model.id for model in self._listed[port]}):
                log.info(f"a local model {'is gone' if name in before else 'was found'}", model=name, port=port)

    def complete(self, sections: Sections, fallbacks: Sections) -> dict[str, Mapping[str, Any]]:
        """Return the configured sections and the discovered models.

        A section without a server adjusts one of those models, or else is replaced by its fallback.
        """
        servers: dict[str, dict[str, _Model]] = {}  # by upstream name and base URL
        for port, models in self._listed.items():
            for model in models:
                servers.setdefault(model.id, {})[_base(port)] = model
        found: dict[str, Mapping[str, Any]] = {}
        for name, section in sections.items():
            wanted = section.get("model", name)
            upstream = wanted if wanted in servers else other_spelling(wanted)
            if names_server(section):
                found[name] = section
            elif upstream in servers:
                found[name if "model" in section else upstream] = _section(servers[upstream], section)
            elif name in fallbacks:
                found[name] = fallbacks[name]
            else:
                problem = f"no local server or --provider offers {wanted} at the moment; check the name, or set base"
                self._skip(f"{model_section(name)} has no effect: {problem}", section=name)
        for name in sorted(servers.keys() - found.keys()):
            if not is_model_name(name):
                self._skip(f"the local model {name!r} is skipped for its name; offer it under another, with `model`")
            elif local := {base: model for base, model in servers[name].items() if not model.is_cloud}:
                found[name] = _section(local, {})
            else:
                self._skip(f"Ollama's cloud model {name} spends your money; to offer it, add {model_section(name)}")
        return found

    def _skip(self, message: str, **fields: str) -> None:
        if message not in self._skipped:
            self._skipped.add(message)
            log.warning(message, **fields)


def _section(servers: Mapping[str, _Model], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the section of a discovered model. Servers of the same model form a pool."""
    is_free = all(model.is_free for model in servers.values()) and not given.keys() & {"price_input", "price_output"}
    return {**given, "base": list(servers), **({"price_input": 0.0, "price_output": 0.0} if is_free else {})}


async def _models_at(port: int) -> list[_Model] | None:
    """Return the models on a port, or None if its server is down or still starting."""
    server = HttpConnectionPool(_base(port), {}, connect_timeout_s=TIMEOUT_S)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reply = await server.get("models")
            if reply.status >= 500:
                return None
            names = [model.id for model in msgspec.json.decode(reply.body or b"", type=_Models).data]
            ollama = await OllamaServer.identify(server, names)
        if ollama is None:  # a model with a list price is a vendor's, behind a proxy
            return [_Model(name, is_free=find_listed(name) is None) for name in names]
        return [_Model(name, name not in ollama.cloud_models, name in ollama.cloud_models) for name in names]
    except MeshError, TimeoutError:
        return None
    except UNDECODABLE:
        return []  # not a model server, or one that needs a key
    finally:
        await server.aclose()


def _base(port: int) -> str:
    return f"http://127.0.0.1:{port}/v1"
