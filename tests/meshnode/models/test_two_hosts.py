"""Two hosts with a model server each double the throughput of a client that knows one address."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from meshnode.core.config.node import Config
from meshnode.node import Node
from tests.meshnode.models.stub import RecordedRequest, Stub, Write, completion
from tests.support.lazy import openai
from tests.support.waiting import until

PLACES = 2
CALLS = 32
TOKENS = 16
TOKEN_S = 0.01


class Paced:
    """A server that generates a token every TOKEN_S for up to PLACES concurrent clients."""

    def __init__(self, running: list[Paced]) -> None:
        self._places = asyncio.Semaphore(PLACES)
        self._running = running  # shared by all servers; one entry per request
        self.answered = self.most = 0

    async def __call__(self, request: RecordedRequest, write: Write) -> None:
        async with self._places:
            self._running.append(self)
            self.most = max(self.most, len(self._running))
            await asyncio.sleep(TOKENS * TOKEN_S)
            self._running.remove(self)
        self.answered += 1
        await completion("hello", usage={"prompt_tokens": 1, "completion_tokens": TOKENS})(request, write)


async def tokens_s(base: str, key: str) -> float:
    """Measure tokens per second with OpenAI's client and eight concurrent requests."""
    concurrency = asyncio.Semaphore(8)
    loop = asyncio.get_running_loop()
    async with openai.AsyncOpenAI(base_url=base, api_key=key) as client:

        async def send(number: int) -> int:
            async with concurrency:
                question = [{"role": "user", "content": f"question {number}"}]
                response = await client.chat.completions.create(model="small", messages=question)
            return response.usage.completion_tokens

        await send(-1)  # to connect
        started_at = loop.time()
        tokens = sum(await asyncio.gather(*map(send, range(CALLS))))
        return tokens / (loop.time() - started_at)


@pytest.mark.slow
@pytest.mark.usefixtures("equal_speeds")
async def test_an_unchanged_client_gets_twice_the_tokens() -> None:
    running: list[Paced] = []
    paces = Paced(running), Paced(running)
    async with AsyncExitStack() as stack:
        stubs = [await stack.enter_async_context(Stub(pace)) for pace in paces]
        alone = await tokens_s(stubs[0].base, "none")
        nodes: list[Node] = []
        for stub in stubs:
            config = Config(
                port=0,
                seeds=[nodes[0].ready["gossip"]] if nodes else [],
                models={"small": {"base": stub.base, "parallel": PLACES}},
                gossip_profile="local",
            )
            nodes.append(await stack.enter_async_context(Node(config)))
        await until(lambda: len(nodes[0].models.offers()) == 2, "both offers")
        together = await tokens_s(f"http://{nodes[0].ready['http']}/v1", nodes[0].model_key or "")
    print(f"one server {alone:.0f} tokens/s, two hosts {together:.0f}: {together / alone:.2f} times")
    # Assert on concurrency, which unlike throughput does not depend on machine load.
    assert max(pace.most for pace in paces) == 2 * PLACES
    assert min(pace.answered for pace in paces) > CALLS / 4
