"""Long rate limit cooldowns: how they are reported and cleared."""

from __future__ import annotations

import asyncio

import pytest

from meshnode.errors import Overloaded
from meshnode.models.responses.error_messages import format_duration
from tests.meshnode.models.stub import Stub, StubHandler, completion, whole
from tests.support.model_mesh import mesh
from tests.support.waiting import until


def refuses(after_s: int) -> StubHandler:
    return whole(429, {"error": {"message": "Rate limit reached"}}, {"retry-after": str(after_s)})


async def test_reload_clears_a_cooldown() -> None:
    async with Stub(refuses(3600)) as stub, mesh({"small": {"base": stub.base}}, {}) as (offering, client):
        for node in (offering, client):
            for _ in range(2):
                with pytest.raises(Overloaded, match=r"Rate limit reached.* in (1 h|59 min.*), or after `meshnode mod"):
                    await node.models.chat("small", "hi")
        assert len(stub.asked) == 1
        stub.answer_by(completion("hello"))
        assert (await offering.models.reload())["retried"] == ["small"]
        assert "retried" not in await offering.models.reload()
        assert (await client.models.chat("small", "hi")).text == "hello"


async def test_reload_wakes_waiting_requests_on_all_nodes() -> None:
    async with Stub(refuses(300)) as stub, mesh({"small": {"base": stub.base}}, {}) as nodes:
        pending = [asyncio.ensure_future(node.models.chat("small", f"hi {node.name}")) for node in nodes]
        await until(lambda: [offer.state for _, offer in nodes[1].models.offers()] == ["busy"])
        await until(lambda: all(node.models._dispatcher.waits._waiting for node in nodes))
        stub.answer_by(completion("hello"))
        await nodes[0].models.reload(try_again=False)
        assert not any(one.done() for one in pending)
        await nodes[0].models.reload()
        assert [one.text for one in await asyncio.wait_for(asyncio.gather(*pending), 20)] == ["hello"] * 2


def test_duration_formatting() -> None:
    assert [format_duration(one) for one in (7.44, 59.7, 594, 7500)] == ["7.4 s", "1 min", "9 min 54 s", "2 h 5 min"]
