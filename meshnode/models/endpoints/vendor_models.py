"""Endpoints for any of a vendor's models, which are opened when they are first requested.

A node with `--provider openai` advertises "openai/*". A request for a model that nobody offers asks such nodes to open
it. From then on it is an ordinary endpoint, with its own price, limits and health.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, ClassVar

from msgspec.structs import replace

from channels.transport import ChannelName
from meshnode.core.config.models import JobKeySettings, ModelSettings, is_model_name
from meshnode.core.config.vendors import VENDORS, vendor_of, vendors_for
from meshnode.core.fan_out import request_all
from meshnode.errors import ConfigError, InvalidInput
from meshnode.mesh import Mesh, Request
from meshnode.models.endpoints.local import Endpoint
from meshnode.models.request_types import Answer, Call
from meshnode.models.routing.advertisements import Offer
from meshnode.models.routing.dispatch import ModelDispatcher

MAX_OPENED = 128  # per node, and per job
OPEN_TIMEOUT_S = 5.0
UNUSED_S = 60.0  # an opened endpoint that has answered nothing for this long is closed, as its name may be a typo


class OpenModel(Request[list[Offer]], array_like=True, frozen=True):
    """Request to offer one of a vendor's models. The reply is its offer, or empty if the vendor has no such name."""

    command: ClassVar[str] = "mesh.models.open"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = list[Offer]

    model: str


def vendor_settings(model: str, configured: Mapping[str, ModelSettings]) -> ModelSettings | None:
    """Return the settings of the wildcard among `configured` that serves a model."""
    if not is_model_name(model):
        return None
    for vendor in vendors_for(model):
        if (settings := configured.get(vendor.wildcard)) is not None and vendor.serves(model, settings.base):
            return replace(settings, model=model.partition("/")[2]) if vendor.compatible_base else settings
    return None


async def open_everywhere(mesh: Mesh, model: str, offers: Collection[tuple[str, Offer]]) -> dict[str, list[Offer]]:
    """Ask the nodes of the first vendor that serves a model to open it, and return their offers by node id."""
    for vendor in vendors_for(model):
        nodes = (node_id for node_id, offer in offers if offer.model == vendor.wildcard)
        responses = await request_all(mesh, nodes, OpenModel(model), timeout_s=OPEN_TIMEOUT_S)
        if found := {node_id: opened for node_id, opened in responses.replies.items() if opened}:
            return found
    return {}


def job_key_settings(secrets: Mapping[str, str], configured: Mapping[str, ModelSettings]) -> dict[str, ModelSettings]:
    """Return a wildcard's settings for each provider key among a job's secrets.

    The base URL is the job's own, or else the one at which this node would reach the vendor.
    """
    found: dict[str, ModelSettings] = {}
    for vendor in VENDORS.values():
        if (variable := vendor.key_variable(secrets)) is not None:
            is_own_gateway = vendor.key_variable(os.environ) is None and os.environ.get(vendor.key_variables[0])
            base = (None if is_own_gateway else vendor.base(os.environ)) or vendor.compatible_base
            usual = configured.get(vendor.wildcard) or ModelSettings(api=vendor.defaults["api"], base=base)
            values = {name: getattr(usual, name) for name in ModelSettings.__struct_fields__}
            values |= {"base": vendor.base(secrets) or usual.base, "key_env": None, "key_file": None}
            found[vendor.wildcard] = JobKeySettings(**values, read_key=secrets[variable].strip)
    return found


class JobModels:
    """The endpoints that use one job's provider keys. They are not advertised, and share no cached responses.

    wildcards: from `job_key_settings`. build: builds an endpoint under the mesh's limits.
    """

    def __init__(
        self, wildcards: Mapping[str, ModelSettings], build: Callable[[str, ModelSettings], Endpoint], name: str
    ) -> None:
        self._wildcards = wildcards
        self._build = build
        self._endpoints: dict[str, Endpoint] = {}
        self._names: dict[str, str] = {}
        self._name = name
        self.dispatcher = ModelDispatcher(self._endpoints.get, lambda _: {}, lambda: self._names, None, None)

    def serves(self, model: str, offered: Collection[str]) -> bool:
        """Return whether the job's key pays for a model. offered: the mesh's, which keep names that no vendor owns."""
        if not self._wildcards or vendor_settings(model, self._wildcards) is None:
            return False
        vendor = vendor_of(model)
        return (vendor is not None and vendor.wildcard in self._wildcards) or model not in offered

    def ask(self, call: Call) -> Awaitable[Answer]:
        """Send a request for a model that this `serves`. Raises MeshError."""
        if call.model not in self._endpoints:
            settings = vendor_settings(call.model, self._wildcards)
            assert settings is not None
            if len(self._endpoints) >= MAX_OPENED:
                raise InvalidInput(f"a job may use up to {MAX_OPENED} models with its own keys; check their names")
            try:
                endpoint = self._endpoints[call.model] = self._build(call.model, settings)
            except ConfigError as error:
                raise InvalidInput(f"the job's provider key or base URL is invalid: {error}") from None
            self._names[endpoint.node_id] = self._name
        return self.dispatcher.ask(call)

    async def aclose(self) -> None:
        """Close the endpoints."""
        for endpoint in self._endpoints.values():
            await endpoint.aclose()
