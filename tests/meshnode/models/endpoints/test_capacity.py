"""Learning a local server's slots, in virtual time."""

import asyncio
from random import Random

import pytest

from meshnode.errors import MeshTimeout
from meshnode.models.endpoints.capacity import ServerCapacity
from meshnode.models.http_client import UpstreamResponse
from meshnode.models.middleware.retry import ModelRetryPolicy, request_with_retry
from meshnode.models.middleware.throttle import with_throttle
from meshnode.models.middleware.timeouts import with_time_limits
from meshnode.models.providers.http_responses import buffered_response
from meshnode.models.request_types import Answer, Call, Origin, Usage
from tests.meshnode.models.clock import run

FULL = b'{"error":{"code":500,"message":"Context size has been exceeded.","type":"server_error"}}'


def now():
    return asyncio.get_running_loop().time()


class Server:
    """Queues silently, in order. A request's body is its number of tokens, each of which takes a second."""

    def __init__(self, slots, *, timeout_s=100.0):
        self._slots, self.capacity = asyncio.Semaphore(slots), ServerCapacity()
        timed = with_time_limits(
            self.capacity.observe(self._serve), first_token_s=timeout_s, gap_s=timeout_s, total_s=timeout_s
        )
        self.answer = with_throttle(timed, self.capacity.throttle)

    async def _serve(self, call):
        await self._slots.acquire()
        tokens = int(call.body)
        if call.stream:
            await asyncio.sleep(0.1)
            return Answer(200, chunks=Stream(tokens, self._slots.release))
        try:
            await asyncio.sleep(tokens)
        finally:
            self._slots.release()
        return Answer(200, b"{}", usage=Usage(10, tokens))

    async def ask(self, tokens, *, stream=False, model="m", run_id="batch"):
        await (await self.answer(Call(model, "chat", b"%d" % tokens, stream, origin=Origin(run=run_id)))).read()


class Stream:
    usage = None

    def __init__(self, tokens, release):
        self._tokens, self._release = tokens, release

    async def __anext__(self):
        await asyncio.sleep(self._tokens)
        self._release()
        raise StopAsyncIteration

    async def aclose(self):
        pass


@pytest.mark.parametrize("slots", [1, 4, 8])
@pytest.mark.parametrize(("stream", "longest"), [(True, 30), (False, 30), (False, 5)])
def test_a_server_is_kept_busy_with_a_short_queue_of_its_own(slots, stream, longest):
    async def main():
        server, rng = Server(slots), Random(0)
        lengths = [rng.randint(5, longest) for _ in range(50 * slots)]
        await asyncio.gather(*(server.ask(tokens, stream=stream) for tokens in lengths))
        assert now() < 1.1 * sum(lengths) / slots
        assert slots < server.capacity.throttle.places <= 2 * slots + 1

    run(main())


def test_waiting_for_other_models_requests_is_no_timeout_and_a_person_goes_first():
    async def main():
        server = Server(1, timeout_s=100.0)
        batch = asyncio.gather(*(server.ask(90, model=f"m{n % 3}") for n in range(32)))
        await asyncio.sleep(1)
        await server.ask(1, run_id="")
        assert now() < 3 * 90
        await batch

    run(main())


def test_a_hung_server_still_times_out():
    async def main():
        server = Server(1, timeout_s=100.0)
        errors = await asyncio.gather(server.ask(10**6), server.ask(10**6), return_exceptions=True)
        assert [type(error) for error in errors] == [MeshTimeout, MeshTimeout]
        assert now() < 201

    run(main())


def test_requests_that_overflow_a_shared_context_are_retried_with_less_concurrency():
    class Shared(Server):
        running = overflows = 0

        async def _serve(self, call):
            self.running += 1
            await asyncio.sleep(0.5)
            is_full = self.running > 2
            await asyncio.sleep(0.5)
            self.running -= 1
            self.overflows += is_full
            return buffered_response(UpstreamResponse(500 if is_full else 200, {}, FULL if is_full else b"{}", None))

    async def main():
        server = Shared(4)
        server.capacity.report(4)
        calls = [Call("m", "chat", b"%d" % n) for n in range(60)]
        sent = (request_with_retry(one, lambda failed: None if failed else server, ModelRetryPolicy()) for one in calls)
        assert {response.status for response, _ in await asyncio.gather(*sent)} == {200}
        assert 4 <= server.overflows <= 12

    run(main())
