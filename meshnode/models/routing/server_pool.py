"""Several servers for one model on one node, such as one for each GPU, or one server with several API keys.

Peers see a single endpoint with the slots of all healthy servers, and this node balances among them. A failed request
moves to the next server immediately, unless it is invalid. Only the originating node retries, and a retry that may be
billed goes to one server, the one that has failed that request least recently.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence

import msgspec

from meshnode.core.config.models import ModelSettings
from meshnode.errors import MeshError
from meshnode.models.endpoints.local import Endpoint
from meshnode.models.endpoints.statistics import EndpointStatistics, with_statistics
from meshnode.models.request_types import Answer, Call
from meshnode.models.responses.verdicts import Verdict, verdict_of
from meshnode.models.routing.advertisements import Offer, OfferState, combined_upstream, next_version
from meshnode.models.routing.prefix_balancer import PrefixBalancer
from meshnode.models.routing.prompt_prefixes import prompt_of
from meshnode.models.routing.stored_responses import may_be_stored_elsewhere, reference_of

MAX_FAILED_REQUESTS = 1024


class ServerPool:
    """A model that this node serves from several servers, each with its own slots, queue and health."""

    def __init__(
        self, name: str, settings: ModelSettings, node_id: str, changed: Callable[[], None], servers: Sequence[Endpoint]
    ) -> None:
        self.name = name
        self.node_id = node_id
        self.settings = settings
        self.servers = servers
        self.statistics = EndpointStatistics(changed)
        self._by_url: dict[str, Endpoint] = {}
        for index, server in enumerate(servers):
            url = str(server.settings.base)
            self._by_url[f"{url} {index}" if url in self._by_url else url] = server
        self._balancer = PrefixBalancer()
        self._failed: OrderedDict[int, list[str]] = OrderedDict()  # servers that failed a request, by its body's hash
        self._version = 0
        self._backend = with_statistics(self._send, self.statistics)

    def answer(self, call: Call) -> Awaitable[Answer]:
        """Send a request to one of the servers."""
        return self._backend(call)

    async def _send(self, call: Call) -> Answer:
        prompt, holder = prompt_of(call), await self._holder(reference_of(call))
        failed = self._failed.pop(hash(call.body), []) if self._failed else []
        untried = dict(self._by_url)
        outcomes: list[tuple[int, Answer | MeshError]] = []  # with their ranks as a reason to report
        while untried:
            if holder is not None and holder in untried:
                url = holder
            else:
                urls = [url for url in untried if url not in failed] or [min(untried, key=failed.index)]
                url = self._balancer.choose(prompt, call.origin, {url: untried[url].offer() for url in urls})
            outcome: Answer | MeshError
            try:
                outcome = await self._balancer.tracked(untried.pop(url).answer, prompt, url)(call)
            except MeshError as error:
                outcome = error
            if isinstance(outcome, Answer) and outcome.status < 400:
                return outcome
            verdict = verdict_of(outcome, call)
            if url != holder and may_be_stored_elsewhere(call, outcome):
                outcomes.append((0, outcome))
                continue
            if verdict is Verdict.INVALID:
                priority = 3
            elif verdict.is_transient:
                priority = 2
            else:
                priority = 1
            outcomes.append((priority, outcome))
            if verdict.may_be_billed:
                failed = [*(one for one in failed if one != url), url]
                self._failed[hash(call.body)] = failed
                if len(self._failed) > MAX_FAILED_REQUESTS:
                    self._failed.popitem(last=False)
            if verdict is Verdict.INVALID or (verdict.may_be_billed and untried.keys() <= set(failed)):
                break
        outcome = max(reversed(outcomes), key=lambda one: one[0])[1]
        if isinstance(outcome, MeshError):
            raise outcome
        return outcome

    async def _holder(self, reference: str | None) -> str | None:
        if reference is not None:
            for url, server in self._by_url.items():
                if await server.holds(reference):
                    return url
        return None

    async def holds(self, reference: str) -> bool:
        """Return whether one of the servers issued a Responses API id."""
        return await self._holder(reference) is not None

    @property
    def state(self) -> OfferState:
        """The health of the healthiest server."""
        states = {server.state for server in self.servers}
        if "ok" in states:
            return "ok"
        return "busy" if "busy" in states else "failing"

    @property
    def is_free(self) -> bool:
        """Whether a healthy server has a free slot."""
        return any(server.is_free for server in self.servers)

    def try_again(self) -> bool:
        """Clear every server's cooldown, circuit breaker and rejection. Return whether any was active."""
        return sum(server.try_again() for server in self.servers) > 0

    def offer(self) -> Offer:
        """Return a fresh advertisement for the servers together."""
        offers, state, stats = [server.offer() for server in self.servers], self.state, self.statistics
        self._version = next_version(self._version)
        return msgspec.structs.replace(
            offers[0],
            version=self._version,
            state=state,
            places=sum(offer.places for offer in offers if offer.state == state),
            in_flight=stats.in_flight,
            first_token_ms=round(stats.first_token_s * 1000, 1),
            tokens_s=round(stats.tokens_s, 1),
            answered=stats.answered,
            failed=stats.failed,
            upstream=combined_upstream(offers),
            servers=len(offers),
            is_self_hosted=all(offer.is_self_hosted for offer in offers),
            servers_failing=sum(offer.state == "failing" for offer in offers),
        )

    def has_same_settings(self, other: object) -> bool:
        """Return whether both pools have the same settings and API keys."""
        if not isinstance(other, ServerPool):
            return False
        return self.settings == other.settings and all(map(Endpoint.has_same_settings, self.servers, other.servers))

    async def retire(self) -> None:
        """Wait for in-flight requests, then close the servers' endpoints."""
        try:
            await self.statistics.idle()
        finally:
            await self.aclose()

    async def aclose(self) -> None:
        """Close the servers' endpoints."""
        await asyncio.gather(*(server.aclose() for server in self.servers))
