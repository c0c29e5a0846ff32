"""Cache-aware load balancing: sends a prompt where its prefix is probably cached, unless that endpoint is too busy.

The endpoint with the lowest cost wins. Costs are in requests:

    cost = load - value of a cache hit * (local affinity + rendezvous affinity)

load                  requests in flight, scaled up for an endpoint with fewer slots or slower responses
local affinity        the part of the prompt that this node has recently sent to the endpoint
rendezvous affinity   a hash of the prompt's key and the endpoint's name (Thaler and Ravishankar 1998)

Every node computes the same rendezvous affinities, so nodes agree without sharing a table. They also agree on what to
move when an endpoint is busy: the prefixes for which another endpoint scores nearly as high. Hashing spreads prefixes
unevenly, however, so it only dominates while other nodes are sending requests too, and never for a conversation that
this node has seen. An optimization overrides the hash: the lanes of its candidates
(`meshnode.programs.tasks.lanes`) are assigned to the servers round-robin.

A prefix with more requests in flight than one endpoint's share loses its value, and so spreads over the endpoints. No
endpoint gets a request while it is far above the mean load (bounded loads: Mirrokni, Thorup and Zadimoghaddam 2018).
Loads are relative, so the servers' real capacities need not be configured.
"""

from __future__ import annotations

import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from hashlib import blake2b
from time import monotonic
from zlib import crc32

from channels.rng import chance
from meshnode.models.request_types import Answer, Backend, Call, Origin
from meshnode.models.routing.advertisements import Offer
from meshnode.models.routing.prompt_prefixes import Prompt
from meshnode.programs.tasks.lanes import lane_of

MAX_BLOCKS = 16_384  # remembered prefixes; a long prompt has about a dozen

# A hit on a prompt of TYPICAL_BYTES is worth HIT_VALUE + HIT_VALUE_PER_LOAD * mean load.
TYPICAL_BYTES = 12_000
HIT_VALUE = 4.0
HIT_VALUE_PER_LOAD = 0.5
# An endpoint is eligible up to MAX_LOAD_FACTOR * mean load + LOAD_SLACK.
MAX_LOAD_FACTOR = 1.15
LOAD_SLACK = 4.0
HOT_SHARE = 1.25  # a prefix with this multiple of the mean load in flight has half its value
MIN_MATCH = 0.25  # a smaller match, such as a common system prompt, would attract every new prefix
AFFINITY_DECAY = 0.95  # for each request with the same prefix that went elsewhere
RENDEZVOUS_ALONE, RENDEZVOUS_SHARED = 0.75, 5.0  # its weight without and with other nodes' traffic
LANE_AFFINITY = 3.0
SHARING_DECAY = 0.98  # per request
SHORT_BYTES = 1024  # a shorter prompt gains less from a cache than from avoiding a network hop
LOCAL_BONUS = 0.5
MAX_SLOWDOWN = 8.0
RETRY_SLOW_S = 20.0  # an idle endpoint that was slow is tried again after this long
_MAX_HOLDERS = 64
_CHANCE_OVERLAP = 2  # up to this many concurrent requests with one prefix say nothing about other nodes
_MAX_POOL = 64


class _Prefix:
    """Tracks this node's requests that share one prompt prefix.

    last_sent: the value of `sent` after each endpoint's latest request.
    """

    __slots__ = ("in_flight", "last_sent", "longest_bytes", "sent")

    def __init__(self) -> None:
        self.sent = self.in_flight = self.longest_bytes = 0
        self.last_sent: dict[str, int] = {}

    def record(self, endpoint: str, prompt_bytes: int) -> None:
        self.longest_bytes = max(self.longest_bytes, prompt_bytes)
        self.sent += 1
        self.in_flight += 1
        self.last_sent[endpoint] = self.sent
        if len(self.last_sent) > _MAX_HOLDERS:
            del self.last_sent[min(self.last_sent, key=self.last_sent.__getitem__)]


class _Traffic:
    """Tracks this node's requests to one model.

    sharing: from 0 to 1, how much other nodes have recently used the model too.
    """

    __slots__ = ("in_flight", "sent_at", "sharing")

    def __init__(self) -> None:
        self.in_flight = 0
        self.sharing = 0.0
        self.sent_at: dict[str, float] = {}  # by endpoint


class PrefixBalancer:
    """Places requests on endpoints, which must have the same names on every node."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._prefixes: OrderedDict[int, _Prefix] = OrderedDict()  # by block id, least recently used first
        self._traffic: defaultdict[str, _Traffic] = defaultdict(_Traffic)  # by model

    def choose(self, prompt: Prompt, origin: Origin, offers: Mapping[str, Offer], *, local: str | None = None) -> str:
        """Return the name of the best endpoint; send the request through `tracked`. local: this node's endpoint."""
        offers = {name: offer for name, offer in offers.items() if offer.state == "ok"} or offers
        traffic = self._traffic[prompt.model]
        total = sum([offer.in_flight for offer in offers.values()])
        # Other nodes' load is learned late, so a quarter of the total already counts as fully shared.
        traffic.sharing = max(traffic.sharing * SHARING_DECAY, min(1.0, 4 * (total - traffic.in_flight) / (total or 1)))
        weights = self._weights(offers, traffic)
        mean = (total + 1) / len(offers)
        costs = {
            name: (offer.in_flight + 1) / weights[name]
            for name, offer in offers.items()
            if offer.in_flight / weights[name] <= MAX_LOAD_FACTOR * mean + LOAD_SLACK
        }
        if prompt.key_blocks:
            slots = sum([offer.places for offer in offers.values()]) / len(offers)
            hit_value = min(HIT_VALUE + HIT_VALUE_PER_LOAD * mean, slots)
            hit_value *= min(2.0, math.sqrt(prompt.size_bytes / TYPICAL_BYTES))
            recent, key_share, is_follow_up = self._local_affinity(prompt, mean, total / max(1, traffic.in_flight))
            assigned, hash_weight = _endpoint_of_lane(origin, offers), RENDEZVOUS_ALONE
            if assigned is None and not is_follow_up:
                hash_weight += (RENDEZVOUS_SHARED - RENDEZVOUS_ALONE) * traffic.sharing
            key = prompt.blocks[prompt.key_blocks - 1].id
            for name in costs:
                # The exponent makes an endpoint win in proportion to its weight, and scales with their number.
                rendezvous = _uniform_hash(key, name) ** (len(offers) / 4 / weights[name])
                agreed = LANE_AFFINITY if name == assigned else hash_weight * rendezvous
                costs[name] -= hit_value * (recent.get(name, 0.0) + key_share * agreed)
        if local in costs and prompt.size_bytes < SHORT_BYTES:
            costs[local] -= LOCAL_BONUS
        return min(costs, key=lambda name: (costs[name], chance.random()))

    def tracked(self, backend: Backend, prompt: Prompt, endpoint: str) -> Backend:
        """Wrap the chosen endpoint's backend to record the prompt, and count it as in flight until it is answered."""

        async def send(call: Call) -> Answer:
            traffic, prefixes = self._traffic[prompt.model], self._remember(prompt)
            traffic.in_flight += 1
            traffic.sent_at[endpoint] = self._clock()
            for prefix in prefixes:
                prefix.record(endpoint, prompt.size_bytes)

            def finish(*_: object) -> None:
                traffic.in_flight -= 1
                for prefix in prefixes:
                    prefix.in_flight -= 1

            try:
                response = await backend(call)
            except BaseException:
                finish()
                raise
            response.when_read(finish)
            return response

        return send

    def _remember(self, prompt: Prompt) -> list[_Prefix]:
        known, found = self._prefixes, []
        for block in reversed(prompt.blocks):  # longer prefixes are evicted first
            if (prefix := known.get(block.id)) is None:
                prefix = known[block.id] = _Prefix()
            else:
                known.move_to_end(block.id)
            found.append(prefix)
        while len(known) > MAX_BLOCKS:
            known.popitem(last=False)
        return found

    def _local_affinity(self, prompt: Prompt, mean_load: float, scale: float) -> tuple[dict[str, float], float, bool]:
        """Return the share of the prompt that each endpoint has recently seen, and the share that the key covers.

        Both discount the blocks of hot prefixes. The third value is whether the prompt is longer than all that it
        matches, as a conversation's next turn is. scale: the ratio of all requests in flight to this node's.
        """
        recent: dict[str, float] = {}
        key_share = matched = 0.0
        hashed_bytes, has_grown = sum([block.size_bytes for block in prompt.blocks]), False
        for index, block in enumerate(prompt.blocks):
            share = block.size_bytes / hashed_bytes
            if (prefix := self._prefixes.get(block.id)) is not None:
                matched, has_grown = matched + share, prompt.size_bytes > prefix.longest_bytes
                in_flight = prefix.in_flight + max(0, prefix.in_flight - _CHANCE_OVERLAP) * max(0.0, scale - 1)
                share /= 1 + (in_flight / (HOT_SHARE * mean_load)) ** 2
                for name, sent in prefix.last_sent.items():
                    recent[name] = recent.get(name, 0.0) + share * AFFINITY_DECAY ** (prefix.sent - sent)
            if index < prompt.key_blocks:
                key_share += share
        return (recent, key_share, has_grown) if matched >= MIN_MATCH else ({}, key_share, False)

    def _weights(self, offers: Mapping[str, Offer], traffic: _Traffic) -> dict[str, float]:
        """Return each endpoint's relative capacity; the mean is 1.

        Latency also varies with the requests, so only a clear gap to the fastest endpoint counts as slowness.
        """
        best_rate = max([offer.tokens_s for offer in offers.values()])
        usual_token_s = 1.5 / best_rate + 0.01 if best_rate > 0 else math.inf
        usual_first_ms = 4 * min([offer.first_token_ms or math.inf for offer in offers.values()]) + 1000
        retry_before = self._clock() - RETRY_SLOW_S
        weights: dict[str, float] = {}
        for name, offer in offers.items():
            slowdown = 1.0
            if offer.in_flight or traffic.sent_at.get(name, -math.inf) > retry_before:
                token_s = 1 / offer.tokens_s if offer.tokens_s > 0 else 0.0
                slowdown = min(MAX_SLOWDOWN, max(1.0, token_s / usual_token_s, offer.first_token_ms / usual_first_ms))
            weights[name] = max(1, offer.places) / slowdown
        if len(traffic.sent_at) > 2 * len(offers):  # forget departed endpoints
            traffic.sent_at = {name: at for name, at in traffic.sent_at.items() if at > retry_before}
        mean = sum(weights.values()) / len(weights)
        return {name: weight / mean for name, weight in weights.items()}


def _endpoint_of_lane(origin: Origin, offers: Mapping[str, Offer]) -> str | None:
    """Return the endpoint for a request's lane, if it has one. Concurrent runs start at different servers."""
    if (lane := lane_of(origin.mark)) is None:
        return None
    servers = [name for name in sorted(offers) for _ in range(max(1, min(offers[name].servers, _MAX_POOL)))]
    return servers[(crc32(origin.run.encode(errors="replace")) + lane) % len(servers)]


def _uniform_hash(key: int, name: str) -> float:
    """Return a number in [0, 1) that is the same on every node."""
    return int.from_bytes(blake2b(f"{key} {name}".encode(), digest_size=6).digest()) / 2**48
