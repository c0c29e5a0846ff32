"""The cost and the completeness of a response that several callers share, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from meshnode.models.middleware.single_flight import with_sharing
from meshnode.models.request_types import Answer, Call, Usage
from tests.meshnode.models.clock import run
from tests.meshnode.models.scripted_backend import Server, Words

STREAMED = Call("small", "chat", b'{"temperature": 0}', stream=True)
PRICED = Usage(1, 2, money=70)


def test_buffered_response_reports_its_cost_once() -> None:
    async def main() -> None:
        shared = with_sharing(Server(lambda: Answer(200, b"{}", usage=PRICED), takes_s=1))
        responses = await asyncio.gather(*(shared(Call("small", "chat", STREAMED.body)) for _ in range(3)))
        assert [response.usage for response in responses] == [PRICED, Usage(1, 2, money=0), Usage(1, 2, money=0)]

    run(main())


@pytest.mark.parametrize("pauses_s", [(), (1, 1)])
def test_stream_reports_its_cost_to_one_caller_that_reads_it(pauses_s: tuple[float, ...]) -> None:
    async def main() -> None:
        words = Words(*pauses_s)
        words.usage = PRICED
        shared = with_sharing(Server(Answer(200, chunks=words), takes_s=1))
        responses = list(await asyncio.gather(*(shared(STREAMED) for _ in range(3))))
        if pauses_s:
            await responses.pop(0).aclose()
        for response in responses:
            await response.read()
        assert sum(response.usage.money for response in responses) == 70

    run(main())


def test_request_does_not_join_an_abandoned_stream() -> None:
    async def main() -> None:
        shared = with_sharing(Server(lambda: Answer(200, chunks=Words(1, 1, 1))))
        first = await shared(STREAMED)
        await anext(first.chunks)
        await first.aclose()
        assert await (await shared(STREAMED)).read() == b"word " * 3

    run(main())
