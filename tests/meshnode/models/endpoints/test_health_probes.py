"""The health probes of a failing endpoint, in virtual time."""

import asyncio

import pytest

from meshnode.core.config.models import ModelSettings
from meshnode.models.endpoints import local
from meshnode.models.request_types import Answer, Call
from tests.meshnode.models.clock import run

CALL = Call("small", "chat", b'{"messages":[]}')


class ReachableServer:
    """A provider that passes every health check, whatever its responses are."""

    forms = ("chat",)
    status = 500

    async def generate(self, call):
        return Answer(self.status, b"{}")

    stream = embed = generate

    async def is_reachable(self):
        return True

    async def aclose(self):
        pass


def test_probes_back_off_until_a_request_succeeds(monkeypatch):
    server = ReachableServer()
    monkeypatch.setattr(local, "provider_of", lambda *_: server)

    async def main():
        clock = asyncio.get_running_loop().time
        changed = asyncio.Event()
        endpoint = local.Endpoint("small", ModelSettings(base="https://models.invalid"), "node", changed.set)

        async def next_cooldown_s():
            server.status = 500
            while endpoint.state != "failing":
                await endpoint.answer(CALL)
            began = clock()
            while endpoint.state == "failing":
                changed.clear()
                await changed.wait()
            return clock() - began

        assert [await next_cooldown_s() for _ in range(7)] == pytest.approx([1, 2, 4, 8, 16, 30, 30])
        server.status = 200
        await endpoint.answer(CALL)
        assert await next_cooldown_s() == pytest.approx(1)
        await endpoint.aclose()

    run(main())
