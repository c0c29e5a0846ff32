"""While one healthy endpoint has room, a valid request succeeds, whatever the other endpoints and callers do.

The real dispatcher, middleware, pools and groups run in virtual time, in front of simulated vendors.
"""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any

import pytest

from channels.rng import chance
from meshnode.core.config.models import ModelSettings
from meshnode.errors import InvalidInput, MeshError, RemoteError, UnknownMethod, Unreachable
from meshnode.models.endpoints import local as endpoints
from meshnode.models.endpoints import statistics as endpoint_statistics
from meshnode.models.endpoints.local import Endpoint
from meshnode.models.http_client import UpstreamResponse
from meshnode.models.providers.http_responses import buffered_response
from meshnode.models.request_types import Answer, Call, Origin
from meshnode.models.routing import load_balancer as routing
from meshnode.models.routing import model_groups, server_pool
from meshnode.models.routing.advertisements import Offer
from meshnode.models.routing.dispatch import ModelDispatcher
from meshnode.models.routing.model_groups import ModelGroup
from meshnode.models.routing.prefix_balancer import PrefixBalancer
from meshnode.models.routing.server_pool import ServerPool
from tests.meshnode.models.clock import run

SEEDS = range(min(500, int(os.environ.get("SEEDS", "4"))))
DURATION_S, LATENCY_S, TIMEOUT_S = 60.0, 0.5, 10.0
COMPLETION = b'{"choices":[{"message":{"content":"a"},"finish_reason":"stop"}]}'
#: Error responses to every request, as status, error and headers.
OUTAGES: list[tuple[int, dict[str, Any], dict[str, str]]] = [
    (500, {"message": "Engine fault."}, {}),
    (500, {"message": "Engine fault."}, {"x-should-retry": "false"}),
    (503, {"message": "Loading."}, {}),
    (429, {"message": "Rate limit reached."}, {"retry-after": "900"}),
    (429, {"code": "insufficient_quota"}, {}),
    (402, {"message": "Insufficient Balance"}, {}),
    (400, {"message": "Your credit balance is too low."}, {}),
    (400, {"details": [{"reason": "API_KEY_INVALID"}]}, {}),
    (400, {"message": "This model's maximum context length is 8 tokens."}, {}),
    (401, {}, {}),
    (404, {"code": "model_not_found"}, {}),
]
FAULTS = [*OUTAGES, "down", "reset", "silent", "web page"]
#: The status that a working server gives to each kind of bad request.
BAD_REQUESTS = {"crash": 500, "invalid": 400, "absent": 404, "oversized": 429}
OVERSIZED = "word " * 10_000


def now() -> float:
    return asyncio.get_running_loop().time()


class Vendor:
    """A provider that is healthy, or else changes between faults and health every few seconds."""

    forms = ("chat",)

    def __init__(self, rng: Random | None) -> None:
        self._period_s = 1.0 if rng is None else rng.choice([3.0, 20.0, DURATION_S])
        self._phases = [None] if rng is None else rng.choices([*FAULTS, None], k=5)

    async def generate(self, call: Call) -> Answer:
        fault = self._phases[int(now() / self._period_s) % len(self._phases)]
        if fault == "down":
            raise Unreachable("connection refused")
        await asyncio.sleep(1e6 if fault == "silent" else 0.01)
        if fault == "reset":
            raise RemoteError("the connection was closed", code="broken_off")
        if fault == "web page":
            return buffered_response(UpstreamResponse(200, {}, b"<html>", None))
        if fault is None and (status := BAD_REQUESTS.get(json.loads(call.body)["kind"])):
            fault = (status, {"message": "Cannot process this."}, {"retry-after": "30"} if status == 429 else {})
        if fault is not None:
            status, error, headers = fault
            return buffered_response(UpstreamResponse(status, headers, json.dumps({"error": error}).encode(), None))
        await asyncio.sleep(LATENCY_S)
        return Answer(200, COMPLETION)

    async def aclose(self) -> None:
        pass


class Remote:
    """An endpoint whose advertisements arrive late."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self.node_id, self.answer = endpoint.node_id, endpoint.answer
        self._offer, self._offered_at = endpoint.offer(), 0.0

    def offer(self) -> Offer:
        if now() > self._offered_at + 2.0:
            self._offer, self._offered_at = self._endpoint.offer(), now()
        return self._offer


def dispatcher_for(layout: str, servers: list[Endpoint]) -> ModelDispatcher:
    local: dict[str, Any] = {}
    remote: dict[str, Any] = {}
    dispatcher = ModelDispatcher(local.get, lambda model: remote.get(model, {}), dict, None, None)
    if layout == "nodes":
        remote["m"] = {server.node_id: Remote(server) for server in servers}
    elif layout == "pool":
        local["m"] = ServerPool("m", ModelSettings(), "here", lambda: None, servers)
    else:
        remote |= {server.node_id: {server.node_id: Remote(server)} for server in servers}
        ask = partial(dispatcher.try_each, unknown=UnknownMethod)
        local["m"] = ModelGroup("m", ModelSettings(any_of=tuple(remote)), "here", lambda: None, ask, lambda *_: 0.0)
    return dispatcher


async def simulate(layout: str, rng: Random, servers: list[Endpoint]) -> None:
    dispatcher, numbers, served = dispatcher_for(layout, servers), count(), 0

    def request(user: str, kind: str) -> Call:
        content = f"{next(numbers)} {OVERSIZED if kind == 'oversized' else ''}"
        body = {"kind": kind, "messages": [{"role": "user", "content": content}]}
        return Call("m", "chat", json.dumps(body).encode(), origin=Origin(user=user))

    async def send_bad(user: str, kind: str) -> None:
        while now() < DURATION_S:
            with suppress(MeshError):
                await dispatcher.ask(request(user, kind))
            await asyncio.sleep(rng.uniform(0, 4))

    async def send_valid() -> None:
        nonlocal served
        while now() < DURATION_S:
            began = now()
            response = await dispatcher.ask(request("tester", "valid"))
            assert response.status == 200
            # Only a silent server may delay it, and each only once.
            assert now() - began < 1 + TIMEOUT_S * (len(servers) - 1)
            served += 1
            await asyncio.sleep(rng.uniform(0, 6))

    users, kinds = ["tester", "a", "b", "c", "d", "e", "f"], ["crash", *BAD_REQUESTS]
    bad = [asyncio.create_task(send_bad(rng.choice(users), rng.choice(kinds))) for _ in range(rng.choice([0, 12]))]
    try:
        await asyncio.gather(*(send_valid() for _ in range(3)))
    finally:
        for task in bad:
            task.cancel()
        await asyncio.gather(*bad, *(server.aclose() for server in servers), return_exceptions=True)
    assert served >= 3


def run_seed(seed: int, layout: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = Random(f"{layout} {seed}")
    vendors = [Vendor(None), *(Vendor(rng) for _ in range(rng.choice([0, 1, 3, 6])))]
    rng.shuffle(vendors)
    monkeypatch.setattr(endpoints, "provider_of", lambda settings, _: vendors[int(settings.model)])
    for module in (endpoint_statistics, model_groups):
        monkeypatch.setattr(module, "monotonic", now)
    for module in (routing, server_pool):
        monkeypatch.setattr(module, "PrefixBalancer", partial(PrefixBalancer, now))

    async def main() -> None:
        settings = [ModelSettings(base=f"http://s{n}", model=str(n), timeout_s=TIMEOUT_S) for n in range(len(vendors))]
        await simulate(layout, rng, [Endpoint("m", one, f"n{one.model}", lambda: None) for one in settings])

    chance.seed(seed)
    try:
        run(main())
    finally:
        chance.seed()


@pytest.mark.parametrize("layout", ["nodes", "pool", "group"])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.sweep
def test_valid_request_succeeds_while_one_endpoint_is_healthy(
    seed: int, layout: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_seed(seed, layout, monkeypatch)


def test_requests_queued_for_a_hung_server_fail_over_at_its_first_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Overload responses lower a server's limit to one slot, and then it hangs with a queue."""
    run_seed(446, "pool", monkeypatch)


@pytest.mark.parametrize("quota", [None, "5000"])
def test_a_request_above_the_whole_token_quota_fails_alone(quota: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    class Limited(Vendor):
        async def generate(self, call: Call) -> Answer:
            response = await super().generate(call)
            if quota and response.status == 429:
                response.headers = {**response.headers, "x-ratelimit-limit-tokens": quota}
            return response

    async def main() -> None:
        server = Endpoint("m", ModelSettings(base="http://s"), "n", lambda: None)
        dispatcher = dispatcher_for("nodes", [server])

        def send(kind: str, text: str) -> Any:
            return dispatcher.ask(Call("m", "chat", json.dumps({"kind": kind, "input": text}).encode()))

        oversized = asyncio.ensure_future(send("oversized", OVERSIZED))
        while not oversized.done():
            began = now()
            assert (await send("valid", "Hi")).status == 200
            assert now() - began < 2 * LATENCY_S
        assert isinstance(oversized.exception(), InvalidInput)
        assert now() < (1 if quota else 120)
        await server.aclose()

    monkeypatch.setattr(endpoints, "provider_of", lambda *_: Limited(None))
    run(main())
