"""Chooses among a model's local and remote endpoints.

A request that refers to a stored response goes to the endpoint that holds it, whatever its load. `prefix_balancer`
places all others. The prompt is only hashed if there is a choice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Protocol

from meshnode.models.request_types import Answer, Backend, Call
from meshnode.models.routing.advertisements import Offer
from meshnode.models.routing.prefix_balancer import PrefixBalancer
from meshnode.models.routing.prompt_prefixes import prompt_of
from meshnode.models.routing.stored_responses import reference_of


class RoutableEndpoint(Protocol):
    """A local or remote endpoint that requests can be routed to."""

    @property
    def node_id(self) -> str:
        """The id of the endpoint's node."""
        ...

    @property
    def is_free(self) -> bool:
        """Whether the endpoint is healthy and has a free slot."""
        ...

    def answer(self, call: Call) -> Awaitable[Answer]:
        """Send a request to the endpoint."""
        ...

    async def holds(self, reference: str) -> bool:
        """Return whether the endpoint is known to have issued a Responses API id."""
        ...

    def offer(self) -> Offer:
        """Return the endpoint's last known health and load."""
        ...


class ModelLoadBalancer:
    """Chooses between a model's local and remote endpoints."""

    def __init__(
        self, local: Callable[[str], RoutableEndpoint | None], others: Callable[[str], Mapping[str, RoutableEndpoint]]
    ) -> None:
        self._local = local
        self._remote = others
        self._balancer = PrefixBalancer()

    def choose(
        self, call: Call, failed: Collection[RoutableEndpoint], holder: str | None = None
    ) -> tuple[RoutableEndpoint, Backend] | None:
        """Return an endpoint that is not in `failed` and the backend that sends to it, or None if there is none.

        holder: a node id to try first.
        """
        local, remote = self._local(call.model), self._remote(call.model)
        if not remote:
            return None if local is None or local in failed else (local, local.answer)
        endpoints = {one.node_id: one for one in (*remote.values(), local) if one is not None and one not in failed}
        if not endpoints:
            return None
        if holder in endpoints or len(endpoints) == 1:
            endpoint = endpoints.get(holder or "") or next(iter(endpoints.values()))
            return endpoint, endpoint.answer
        prompt, offers = prompt_of(call), {node_id: one.offer() for node_id, one in endpoints.items()}
        chosen = self._balancer.choose(prompt, call.origin, offers, local=None if local is None else local.node_id)
        return endpoints[chosen], self._balancer.tracked(endpoints[chosen].answer, prompt, chosen)

    async def find_holder(self, call: Call) -> str | None:
        """Return the id of the node that stores the response a request refers to, if known and there is a choice."""
        local, remote = self._local(call.model), self._remote(call.model)
        endpoint_count = len(remote) if local is None else len(remote) + 1
        if endpoint_count < 2:
            return None
        reference = reference_of(call)
        if reference is None:
            return None
        if local is not None and await local.holds(reference):
            return local.node_id

        async def query(endpoint: RoutableEndpoint) -> str | None:
            return endpoint.node_id if await endpoint.holds(reference) else None

        queries = [asyncio.create_task(query(endpoint)) for endpoint in remote.values()]
        try:
            for result in asyncio.as_completed(queries):
                if (node_id := await result) is not None:
                    return node_id
            return None
        finally:
            for task in queries:
                task.cancel()

    def may_hedge(self, model: str) -> bool:
        """Return whether a remote endpoint of the model enables hedging."""
        remote = self._remote(model)
        return bool(remote) and any(endpoint.offer().hedge for endpoint in remote.values())
