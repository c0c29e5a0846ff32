"""The vendor and upstream name behind a mesh model, for clients that shape their requests by model family.

They are fetched on demand instead of advertised, because few callers need them. Addresses and keys are never included.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar, Protocol
from urllib.parse import urlsplit

import msgspec

from channels.transport import ChannelName
from meshnode.errors import MeshError, Unreachable
from meshnode.mesh import Mesh, Request

if TYPE_CHECKING:
    from meshnode.core.config.models import ModelSettings
    from meshnode.models.routing.advertisements import Offer
    from meshnode.models.routing.load_balancer import RoutableEndpoint

REQUEST_TIMEOUT_S = 5.0
MAX_CACHED = 1024
#: Vendors of OpenAI-compatible APIs by domain, under the names that DSPy and LiteLLM use as prefixes.
_VENDORS = {
    "openai.com": "openai",
    "azure.com": "openai",
    "openrouter.ai": "openrouter",
    "groq.com": "groq",
    "deepseek.com": "deepseek",
    "x.ai": "xai",
    "moonshot.ai": "moonshot",
}


class Upstream(msgspec.Struct, array_like=True, frozen=True):
    """A model as its server knows it. api: as in `ModelSettings`. vendor: empty for an unknown server."""

    api: str
    model: str
    vendor: str = ""


class GetUpstream(Request[Upstream | None], array_like=True, frozen=True):
    """Request for the upstream of a node's endpoint. The reply is None if it has none, or several different ones."""

    command: ClassVar[str] = "mesh.models.upstream"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = Upstream | None

    model: str


class GetUpstreamNames(Request[list[str]], array_like=True, frozen=True):
    """Request for the upstream model of a node's endpoint, or those of a group's members."""

    command: ClassVar[str] = "mesh.models.upstream_names"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = list[str]

    model: str


class GetPoolServers(Request[list[bytes]], array_like=True, frozen=True):
    """Request for the fingerprints of the servers in a node's pool, which its offer combines into one."""

    command: ClassVar[str] = "mesh.models.pool_servers"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = list[bytes]

    model: str


class GetGroupMembers(Request[list[str]], array_like=True, frozen=True):
    """Request for the names of the models in a node's group."""

    command: ClassVar[str] = "mesh.models.group_members"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = list[str]

    model: str


async def servers_behind(mesh: Mesh, node_id: str, offer: Offer) -> set[str]:
    """Return the fingerprint of an offer and those of its pool's servers, so that a pool that grows still matches."""
    found = [offer.upstream]
    if offer.servers > 1:
        with suppress(MeshError):  # a departing node
            found += await mesh.request(node_id, GetPoolServers(offer.model), timeout_s=REQUEST_TIMEOUT_S)
    return {one.hex() for one in found if one}


def upstream_of(name: str, settings: ModelSettings) -> Upstream:
    """Return the upstream of a configured endpoint."""
    host = urlsplit(settings.base or "https://api.openai.com").hostname or ""
    vendor = _VENDORS.get(".".join(host.split(".")[-2:]), "") if settings.api in ("openai", "azure") else ""
    return Upstream(settings.api, settings.model or name, vendor)


def common_upstream(upstreams: Iterable[Upstream | None]) -> Upstream | None:
    """Return the upstream that all endpoints share, or None. A proxy in front of the same model does not differ."""
    found = set(upstreams)
    known = [one for one in found if one is not None]
    if len(known) < len(found) or len({(one.api.replace("azure", "openai"), one.model) for one in known}) != 1:
        return None
    return min(known, key=lambda one: (not one.vendor, one.vendor, one.api))


class _LocalEndpoint(Protocol):
    @property
    def settings(self) -> ModelSettings: ...


class UpstreamDirectory:
    """Fetches the upstreams of endpoints, cached by the fingerprints in their offers, and serves this node's."""

    def __init__(
        self,
        mesh: Mesh,
        local: Callable[[str], _LocalEndpoint | None],
        endpoints_of: Callable[[str], Sequence[RoutableEndpoint]],
    ) -> None:
        self._mesh = mesh
        self._local = local
        self._endpoints_of = endpoints_of
        self._known: dict[bytes, Upstream] = {}
        self._names: dict[bytes, list[str]] = {}
        self._parts: dict[tuple[str, bytes], set[str]] = {}
        mesh.serve(GetGroupMembers, lambda request, _: self._local_members(request.model))
        mesh.serve(GetPoolServers, lambda request, _: self._local_servers(request.model))
        mesh.serve(GetUpstream, lambda request, _: self._of_local(request.model))
        mesh.serve(GetUpstreamNames, lambda request, _: self._local_names(request.model))

    async def names(self, model: str, *, with_groups: bool = True) -> set[str]:
        """Return the upstream models that may answer a model's requests, as far as their nodes respond."""
        found: set[str] = set()
        for endpoint in self._endpoints_of(model):
            offer = endpoint.offer()
            if with_groups or not offer.chooses:
                with suppress(MeshError):  # a departing node
                    found.update(self._names.get(offer.upstream) or await self._fetch_names(endpoint.node_id, offer))
        return found

    async def servers(self, model: str, *, with_groups: bool = True) -> dict[str, set[str]]:
        """Return `servers_behind` all endpoints of a model, or of each member of a group, by model."""
        found: dict[str, set[str]] = {}
        for endpoint in self._endpoints_of(model):
            offer = endpoint.offer()
            parts = await self._parts_of(endpoint.node_id, offer)
            if offer.chooses and with_groups:
                for member in parts:
                    found |= await self.servers(member, with_groups=False)
            elif parts and not offer.chooses:
                found.setdefault(model, set()).update(parts)
        return found

    async def _parts_of(self, node_id: str, offer: Offer) -> set[str]:
        """Return the names of a group's members, or else the fingerprints of an endpoint's servers."""
        key = offer.model, offer.upstream
        if key not in self._parts:
            parts: set[str] = set()
            if offer.chooses:
                with suppress(MeshError):  # a departing node
                    request = GetGroupMembers(offer.model)
                    parts = set(await self._mesh.request(node_id, request, timeout_s=REQUEST_TIMEOUT_S))
            else:
                parts = await servers_behind(self._mesh, node_id, offer)
            if len(self._parts) >= MAX_CACHED:
                self._parts.clear()
            self._parts[key] = parts
        return self._parts[key]

    def _local_members(self, model: str) -> list[str]:
        endpoint = self._local(model)
        return [] if endpoint is None else list(endpoint.settings.any_of)

    def _local_servers(self, model: str) -> list[bytes]:
        return [server.offer().upstream for server in getattr(self._local(model), "servers", ())]

    async def _fetch_names(self, node_id: str, offer: Offer) -> list[str]:
        names = await self._mesh.request(node_id, GetUpstreamNames(offer.model), timeout_s=REQUEST_TIMEOUT_S)
        if len(self._names) >= MAX_CACHED:
            self._names.clear()
        if offer.upstream:
            self._names[offer.upstream] = names
        return names

    async def _local_names(self, model: str) -> list[str]:
        if (endpoint := self._local(model)) is None:
            return []
        if not endpoint.settings.any_of:
            return [endpoint.settings.model or model]
        return [name for member in endpoint.settings.any_of for name in await self.names(member, with_groups=False)]

    async def find(self, model: str, *, with_groups: bool = True) -> Upstream | None:
        """Return the upstream that a model's endpoints share. Raises Unreachable if none of their nodes responds."""
        found: list[Upstream | None] = []
        for endpoint in self._endpoints_of(model):
            offer = endpoint.offer()
            if with_groups or not offer.chooses:
                with suppress(MeshError):  # a departing node
                    found.append(self._known.get(offer.upstream) or await self._fetch(endpoint.node_id, offer))
        if not found:
            raise Unreachable(f"no node describes the model {model!r}")
        return common_upstream(found)

    async def _fetch(self, node_id: str, offer: Offer) -> Upstream | None:
        upstream = await self._mesh.request(node_id, GetUpstream(offer.model), timeout_s=REQUEST_TIMEOUT_S)
        if len(self._known) >= MAX_CACHED:
            self._known.clear()
        if upstream is not None and offer.upstream:
            self._known[offer.upstream] = upstream
        return upstream

    async def _of_local(self, model: str) -> Upstream | None:
        if (endpoint := self._local(model)) is None:
            raise Unreachable(f"this node no longer offers the model {model!r}")
        if not endpoint.settings.any_of:
            return upstream_of(model, endpoint.settings)
        members = [name for name in endpoint.settings.any_of if self._endpoints_of(name)]
        return common_upstream([await self.find(name, with_groups=False) for name in members])
