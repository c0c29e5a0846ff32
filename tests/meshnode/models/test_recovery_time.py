"""A model that has recovered gets its traffic back within a minute. Uses default constants and virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from meshnode.core.config.controllers import ControllerSettings
from meshnode.core.config.models import ModelSettings
from meshnode.errors import MeshError, Unreachable
from meshnode.models.endpoints import local as endpoints
from meshnode.models.endpoints import statistics as endpoint_statistics
from meshnode.models.endpoints.local import Endpoint
from meshnode.models.request_types import Answer, Call, Usage
from meshnode.models.routing import model_groups, server_pool
from meshnode.models.routing.model_groups import ModelGroup
from meshnode.models.routing.prefix_balancer import PrefixBalancer
from meshnode.node.controllers import model_bindings
from meshnode.node.controllers.decision_log import DecisionLog
from meshnode.node.controllers.engine import TuningEngine
from tests.meshnode.models.clock import run

pytestmark = pytest.mark.usefixtures("seeded_jitter")

HEALTHY_S, OUTAGE_S, LIMIT_S = 300.0, 900.0, 60.0
RECOVERED_AT = HEALTHY_S + OUTAGE_S
BODY = b'{"choices":[{"message":{"content":"a"},"finish_reason":"stop"}]}'


def now() -> float:
    return asyncio.get_running_loop().time()


@pytest.fixture(autouse=True)
def virtual_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (endpoint_statistics, model_groups):
        monkeypatch.setattr(module, "monotonic", now)
    monkeypatch.setattr(server_pool, "PrefixBalancer", partial(PrefixBalancer, now))
    monkeypatch.setattr(model_bindings, "time", type("Clock", (), {"time": now, "monotonic": now}))


class Server:
    """A provider without a health check, which has `fault` during the outage."""

    forms = ("chat",)

    def __init__(self, fault: str = "", latency_s: float = 0.2) -> None:
        self._fault, self._latency_s = fault, latency_s
        self.received_at: list[float] = []

    @property
    def fault(self) -> str:
        return self._fault if HEALTHY_S <= now() < RECOVERED_AT else ""

    async def generate(self, _: Call) -> Answer:
        self.received_at.append(now())
        if self.fault == "down":
            raise Unreachable("connection refused")
        if self.fault.isdigit():
            return Answer(int(self.fault), b"{}")
        await asyncio.sleep(15.0 if self.fault == "slow" else self._latency_s)
        return Answer(200, BODY, usage=Usage(10, 50))

    async def aclose(self) -> None:
        pass

    def share(self, other: Server, start: float, end: float) -> float:
        ours, theirs = (sum(start <= at < end for at in server.received_at) for server in (self, other))
        return ours / (ours + theirs)


class ServerWithHealthCheck(Server):
    async def is_reachable(self) -> bool:
        return self.fault not in ("down", "500")


async def send_traffic(send: Callable[[Call], Awaitable[Answer]], interval_s: float, until: float) -> None:
    async def one(number: int) -> None:
        try:
            response = await send(Call("model", "chat", b'{"messages":[{"role":"user","content":"%d"}]}' % number))
        except MeshError:
            return
        await response.read()

    async with asyncio.TaskGroup() as tasks:
        for number in range(int(until / interval_s)):
            tasks.create_task(one(number))
            await asyncio.sleep(interval_s)


@pytest.mark.parametrize("kind", [Server, ServerWithHealthCheck])
@pytest.mark.parametrize("fault", ["down", "500", "429", "401", "slow"])
@pytest.mark.sweep
def test_server_regains_its_share(kind: type[Server], fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    servers = {"http://faulty/v1": kind(fault), "http://healthy/v1": kind()}
    faulty, healthy = servers.values()
    monkeypatch.setattr(endpoints, "provider_of", lambda settings, _: servers[settings.base])

    async def main() -> None:
        members = [Endpoint("model", ModelSettings(base=base), "node", lambda: None) for base in servers]
        pool = server_pool.ServerPool("model", members[0].settings, "node", lambda: None, members)
        await send_traffic(pool.answer, 1.0, RECOVERED_AT + 3 * LIMIT_S)
        await pool.aclose()

    run(main())
    assert faulty.share(healthy, HEALTHY_S + 2 * LIMIT_S, RECOVERED_AT) < 0.2
    assert faulty.share(healthy, RECOVERED_AT, RECOVERED_AT + LIMIT_S) > 0
    assert faulty.share(healthy, RECOVERED_AT + LIMIT_S, RECOVERED_AT + 3 * LIMIT_S) > 0.2


def run_group(servers: dict[str, Server], interval_s: float) -> None:
    """Send traffic to a group of these models, whose controller is in "act" mode."""

    class Controllers:
        engine = TuningEngine(DecisionLog(None), {"models": ControllerSettings(mode="act")})

    async def main() -> None:
        settings = ModelSettings(any_of=tuple(servers))
        group = ModelGroup(
            "model", settings, "node", lambda: None, lambda call: servers[call.model].generate(call), lambda *_: 0.0
        )
        model_bindings.ModelBindings(Controllers, type("Models", (), {"own": {"model": group}}), {}, None)()
        await send_traffic(group.answer, interval_s, RECOVERED_AT + 3 * LIMIT_S)

    run(main())


@pytest.mark.parametrize("interval_s", [0.5, 10.0])
@pytest.mark.parametrize("fault", ["down", "429", "slow"])
@pytest.mark.sweep
def test_best_model_of_a_group_regains_its_traffic(fault: str, interval_s: float) -> None:
    best, fallback = Server(fault), Server(latency_s=1.0)
    run_group({"best": best, "fallback": fallback}, interval_s)
    assert best.share(fallback, RECOVERED_AT - 300, RECOVERED_AT) <= (0.05 if interval_s < 1 else 0.5)
    assert best.share(fallback, RECOVERED_AT + LIMIT_S, RECOVERED_AT + 3 * LIMIT_S) > 0.8


def test_model_that_was_never_better_gets_one_request_in_twenty() -> None:
    best, worse = Server(), Server(latency_s=5.0)
    run_group({"best": best, "worse": worse}, 10.0)
    assert 0 < worse.share(best, 0.0, RECOVERED_AT) <= 0.05
