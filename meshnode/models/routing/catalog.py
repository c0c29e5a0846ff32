"""Looks up facts about the mesh's models that are not advertised, because only their endpoints' nodes know them."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from time import monotonic
from typing import Any, ClassVar

import msgspec

from meshnode.core.config.vendors import WILDCARDS
from meshnode.errors import MeshError
from meshnode.mesh import Mesh, Request
from meshnode.models.endpoints.peer_requests import LocalEndpoint
from meshnode.models.endpoints.profile import LOOKUP_TIMEOUT_S
from meshnode.models.endpoints.registry import RemoteEndpoints
from meshnode.models.routing.load_balancer import RoutableEndpoint
from meshnode.models.routing.model_groups import ModelGroup
from meshnode.models.routing.server_pool import ServerPool

REUSE_S = 10.0  # how long a peer's response, or its silence, is reused


class ModelLimits(msgspec.Struct, array_like=True, frozen=True):
    """A model's token limits, each None if unknown. any_of: the members of a group."""

    context_tokens: int | None = None
    max_output_tokens: int | None = None
    any_of: tuple[str, ...] = ()


class GetModelLimits(Request[dict[str, ModelLimits]], array_like=True, frozen=True):
    """Request for the token limits of a node's own models."""

    command: ClassVar[str] = "mesh.models.token_limits"
    reply: ClassVar[Any] = dict[str, ModelLimits]


class ModelCatalog:
    """Queries local and remote endpoints. Unreachable peers are skipped."""

    def __init__(self, mesh: Mesh, local: Mapping[str, LocalEndpoint], peers: RemoteEndpoints) -> None:
        self._mesh = mesh
        self._local = local
        self._peers = peers
        self._remote: dict[str, tuple[float, dict[str, ModelLimits]]] = {}  # by node id, with the time of the response
        mesh.serve(GetModelLimits, lambda _, __: self._own_limits())

    async def issuers(self, reference: str) -> list[str]:
        """Return the models whose endpoints remember having issued a Responses API id."""
        endpoints: list[tuple[str, RoutableEndpoint]] = [*self._local.items()]
        if not (found := [model for model, one in endpoints if await one.holds(reference)]):
            endpoints = [(offer.model, self._peers.of(offer.model)[node]) for node, offer in self._peers.offers()]
            held = await asyncio.gather(*(one.holds(reference) for _, one in endpoints))
            found = [model for (model, _), holds in zip(endpoints, held, strict=True) if holds]
        return found

    async def limits(self) -> dict[str, ModelLimits]:
        """Return each model's token limits: the lowest that one of its endpoints reports."""
        self._remote = {node: one for node, one in self._remote.items() if monotonic() < one[0] + REUSE_S}
        nodes = {node for node, _ in self._peers.offers()}
        reports: dict[str, list[ModelLimits]] = {}
        for report in await asyncio.gather(self._own_limits(), *map(self._peer_limits, nodes)):
            for model, limits in report.items():
                reports.setdefault(model, []).append(limits)
        for found in reports.values():
            found += [one for group in found for name in group.any_of for one in reports.get(name, ())]
        return {model: _lowest(found) for model, found in reports.items()}

    async def _peer_limits(self, node_id: str) -> dict[str, ModelLimits]:
        if (known := self._remote.get(node_id)) is not None:
            return known[1]
        report: dict[str, ModelLimits] = {}
        with suppress(MeshError):
            report = await self._mesh.request(node_id, GetModelLimits(), timeout_s=LOOKUP_TIMEOUT_S + 2)
        self._remote[node_id] = monotonic(), report
        return report

    async def _own_limits(self) -> dict[str, ModelLimits]:
        endpoints = {name: one for name, one in self._local.items() if name not in WILDCARDS}
        return dict(zip(endpoints, await asyncio.gather(*map(_limits_of, endpoints.values())), strict=True))


async def _limits_of(endpoint: LocalEndpoint) -> ModelLimits:
    if isinstance(endpoint, ModelGroup):
        return ModelLimits(any_of=endpoint.settings.any_of)
    if isinstance(endpoint, ServerPool):
        return _lowest(await asyncio.gather(*map(_limits_of, endpoint.servers)))
    await endpoint.profile.load(endpoint.name)
    return ModelLimits(endpoint.profile.context_tokens(endpoint.name), endpoint.profile.max_output_tokens)


def _lowest(found: list[ModelLimits]) -> ModelLimits:
    return ModelLimits(
        min(filter(None, (one.context_tokens for one in found)), default=None),
        min(filter(None, (one.max_output_tokens for one in found)), default=None),
    )
