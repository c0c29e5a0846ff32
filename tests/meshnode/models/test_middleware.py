"""Model middleware around in-process backends, in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from meshnode.core.tracing import SpanRecorder
from meshnode.errors import MeshTimeout, Overloaded, RemoteError, Unreachable
from meshnode.models.middleware.circuit_breaker import Breaker, with_breaker
from meshnode.models.middleware.hedging import Hedges, hedged
from meshnode.models.middleware.retry import ModelRetryPolicy, request_with_retry
from meshnode.models.middleware.single_flight import with_sharing
from meshnode.models.middleware.throttle import Throttle, with_throttle
from meshnode.models.middleware.timeouts import with_time_limits
from meshnode.models.request_types import Answer, Backend, Call, Usage
from meshnode.models.tracing import answer_within, begin_span
from tests.meshnode.models.clock import run
from tests.meshnode.models.scripted_backend import Server, Words, now

pytestmark = pytest.mark.usefixtures("seeded_jitter")

CALL = Call("small", "chat", b'{"messages":[]}')
STREAMED = Call("small", "chat", b'{"messages":[]}', stream=True)


class Only:
    """A single retry target."""

    def __init__(self, backend: Backend) -> None:
        self.answer = backend


def with_retry(backend: Backend, policy: ModelRetryPolicy | None = None) -> Backend:
    """Wrap one backend in the mesh's retry loop."""
    only = Only(backend)

    async def answer_at_last(call: Call) -> Answer:
        response, _ = await request_with_retry(
            call, lambda failed: None if failed else only, policy or ModelRetryPolicy()
        )
        return response

    return answer_at_last


def busy(after_s: float) -> Callable[[], Answer]:
    return lambda: Answer(429, b"{}", headers={"retry-after-ms": str(int(after_s * 1000))})


# Throttle.


def test_throttle_limits_concurrency_and_queues_the_rest() -> None:
    async def main() -> None:
        server = Server(200, takes_s=1)
        guarded = with_throttle(server, 3)
        await asyncio.gather(*(guarded(CALL) for _ in range(9)))
        assert (server.most_running, now()) == (3, 3)

    run(main())


def test_slot_is_released_however_the_response_ends() -> None:
    async def main() -> None:
        throttle = Throttle(1)
        words = Words(1, None)
        outcomes = (lambda: Answer(200, chunks=words), RuntimeError("x"), lambda: Answer(200, chunks=Words(1)), 200)
        guarded = with_throttle(Server(*outcomes), throttle)
        response = await guarded(STREAMED)
        assert throttle.running == 1  # its response is still being read
        waiting = asyncio.ensure_future(guarded(CALL))
        cancelled = asyncio.ensure_future(guarded(CALL))
        await asyncio.sleep(1)
        cancelled.cancel()
        await response.aclose()
        assert words.closed
        with pytest.raises(RuntimeError):
            await waiting
        response = await guarded(STREAMED)
        del response  # neither read nor closed
        assert throttle.running == 0
        assert (await guarded(CALL)).status == 200

    run(main())


def test_throttle_honors_retry_after_and_reduces_concurrency() -> None:
    """An evaluation that keeps hammering a rate-limited endpoint ends with failed rows."""

    async def main() -> None:
        limit, windows = 10, Counter[int]()

        async def limited(_: Call) -> Answer:
            window = int(now() // 10)
            windows[window] += 1
            await asyncio.sleep(0.1)
            return Answer(200, b"{}") if windows[window] <= limit else busy(10 - now() % 10)()

        guarded = with_retry(with_throttle(limited, 8))
        responses = await asyncio.gather(*(guarded(CALL) for _ in range(100)))
        assert {response.status for response in responses} == {200}
        rejected = sum(max(0, count - limit) for count in windows.values())
        assert rejected < 40  # 8 at a time without a pause would be refused 8,000 times

    run(main())


@pytest.mark.slow
def test_throttle_adapts_to_a_lower_server_capacity() -> None:
    async def main() -> None:
        running, rejected = 0, 0

        async def small(_: Call) -> Answer:
            nonlocal running, rejected
            if running >= 4:
                rejected += 1
                return Answer(503, b"{}")
            running += 1
            await asyncio.sleep(1)
            running -= 1
            return Answer(200, b"{}")

        guarded = with_retry(with_throttle(small, 64))
        responses = await asyncio.gather(*(guarded(CALL) for _ in range(400)))
        assert {response.status for response in responses} == {200}
        assert rejected < 200

    run(main())


# Breaker.


def test_open_breaker_probes_until_recovery() -> None:
    async def main() -> None:
        server = Server(*[Unreachable("no connection")] * 9, 200)
        guarded = with_breaker(server, Breaker(failures=3, pause_s=1, pause_max_s=8))
        rejected = 0
        while True:
            try:
                await guarded(CALL)
                break
            except Unreachable as error:
                rejected += error.retry_after_s > 0
                await asyncio.sleep(0.1)
        assert len(server.asked_at) == 10
        assert rejected > 100
        assert (await guarded(CALL)).status == 200

    run(main())


def test_callers_wait_for_the_only_server_to_recover() -> None:
    async def main() -> None:
        async def down_for_a_while(_: Call) -> Answer:
            if now() < 10:
                raise Unreachable("no connection")
            return Answer(200, b"{}")

        guarded = with_retry(with_breaker(down_for_a_while))
        responses = await asyncio.gather(*(guarded(CALL) for _ in range(50)))
        assert {response.status for response in responses} == {200}
        assert now() < 21

    run(main())


@pytest.mark.parametrize("status", [400, 404, 429, 503])
def test_client_errors_and_overload_do_not_open_the_breaker(status: int) -> None:
    async def main() -> None:
        server = Server(status)
        guarded = with_breaker(server, Breaker(failures=2))
        for _ in range(5):
            assert (await guarded(CALL)).status == status

    run(main())


def test_caller_timeouts_do_not_open_the_breaker() -> None:
    async def main() -> None:
        server = Server(200, takes_s=5)
        guarded = with_breaker(limits(server), Breaker(failures=2))
        short_timeout = Call("small", "chat", b"{}", timeout_s=1)
        for _ in range(5):
            with pytest.raises(MeshTimeout):
                await guarded(short_timeout)
        assert (await guarded(CALL)).status == 200

    run(main())


@pytest.mark.parametrize("is_hung", [True, False])
def test_timeout_rejects_the_queue_only_if_the_server_is_hung(is_hung: bool) -> None:
    async def server(call: Call) -> Answer:
        await asyncio.sleep(100 if is_hung or call is STREAMED else 3)
        return Answer(200, b"{}")

    async def main() -> None:
        backend = with_throttle(with_time_limits(server, first_token_s=10, gap_s=10, total_s=10), 2)
        outcomes = await asyncio.gather(*map(backend, [STREAMED, *[CALL] * 9]), return_exceptions=True)
        expected = {MeshTimeout: 2, Overloaded: 8} if is_hung else {MeshTimeout: 1, Answer: 9}
        assert Counter(map(type, outcomes)) == expected
        assert now() == pytest.approx(10 if is_hung else 19)

    run(main())


def test_broken_streams_open_the_breaker() -> None:
    async def main() -> None:
        def broken() -> Answer:
            return Answer(200, chunks=Words(1, None))

        breaker = Breaker(failures=3)
        guarded = with_breaker(limits(Server(broken)), breaker)
        for _ in range(3):
            assert not breaker.is_open
            with pytest.raises(MeshTimeout):
                await (await guarded(STREAMED)).read()
        assert breaker.is_open

    run(main())


# Retry.


@pytest.mark.parametrize(
    ("first", "asked"),
    [(500, 2), (502, 2), (400, 1), (401, 1), (404, 1), (MeshTimeout("slow"), 2), (RemoteError("broke off"), 2)],
)
def test_only_retryable_errors_are_retried(first: Any, asked: int) -> None:
    async def main() -> None:
        server = Server(first, 200)
        response = await with_retry(server)(CALL)
        assert len(server.asked_at) == asked
        assert response.status == (200 if asked == 2 else first)

    run(main())


def test_permanent_error_is_returned_immediately() -> None:
    async def main() -> None:
        final = Answer(429, b"{}", headers={"x-should-retry": "false"})
        server = Server(final)
        assert (await with_retry(server)(CALL)) is final
        assert server.asked_at == [0]

    run(main())


def test_attempts_are_bounded_and_client_retries_disabled() -> None:
    async def main() -> None:
        server = Server(500)
        response = await with_retry(server, ModelRetryPolicy(attempts=3))(CALL)
        assert (response.status, len(server.asked_at)) == (500, 3)
        assert response.headers["x-should-retry"] == "false"

    run(main())


def test_overload_does_not_count_as_an_attempt() -> None:
    async def main() -> None:
        server = Server(*[busy(1)] * 20, 200)
        assert (await with_retry(server)(CALL)).status == 200
        assert len(server.asked_at) == 21

    run(main())


def test_retry_waits_for_retry_after() -> None:
    async def main() -> None:
        server = Server(busy(30), 200)
        await with_retry(server)(CALL)
        assert 30 <= server.asked_at[1] < 34

    run(main())


def test_a_call_gives_up_when_its_time_would_run_out() -> None:
    async def main() -> None:
        server = Server(busy(30))
        response = await with_retry(server)(Call("small", "chat", b"{}", timeout_s=20))
        assert (response.status, now()) == (429, 0)
        with pytest.raises(Unreachable):
            await with_retry(Server(Unreachable("no connection")), ModelRetryPolicy(outage_s=5))(CALL)
        assert now() <= 5

    run(main())


# Timeouts.


def limits(server: Any) -> Any:
    return with_time_limits(server, first_token_s=5, gap_s=2, total_s=20)


def test_first_token_gap_and_total_timeouts() -> None:
    async def main() -> None:
        with pytest.raises(MeshTimeout, match="did not start responding within 5 s"):
            await limits(Server(200, takes_s=100))(STREAMED)
        assert now() == 5
        with pytest.raises(MeshTimeout, match="did not respond within 20 s"):
            await limits(Server(200, takes_s=100))(CALL)
        assert now() == 25
        for pauses_s, match, lasts_s in (
            ((1, 1, None), "sent nothing for 2 s", 4),
            ((1.5,) * 99, "exceeded the request timeout", 20),
        ):
            started_at, words = now(), Words(*pauses_s)
            response = await limits(Server(Answer(200, chunks=words)))(STREAMED)
            with pytest.raises(MeshTimeout, match=match):
                await response.read()
            assert words.closed
            assert now() - started_at == pytest.approx(lasts_s)

    run(main())


# Single flight.


def test_identical_requests_share_a_flight_until_the_last_cancels() -> None:
    async def main() -> None:
        server = Server(200, takes_s=10)
        shared = with_sharing(server)
        same = Call("small", "chat", b'{"temperature": 0, "messages":[]}')
        tasks = [asyncio.ensure_future(shared(same)) for _ in range(10)]
        await asyncio.sleep(1)
        for task in tasks[:9]:
            task.cancel()
        assert (await tasks[9]).status == 200
        assert len(server.asked_at) == 1

        task = asyncio.ensure_future(shared(same))
        await asyncio.sleep(1)
        task.cancel()
        await asyncio.sleep(0.1)
        assert server.running == 0

    run(main())


def test_each_reader_of_a_shared_stream_gets_all_of_it() -> None:
    async def main() -> None:
        words = Words(1, 1, 1, 1)
        server = Server(lambda: Answer(200, chunks=words))
        shared = with_sharing(server)
        same = Call("small", "chat", b'{"temperature": 0, "messages":[]}', stream=True)
        first, second, third = await asyncio.gather(*(shared(same) for _ in range(3)))
        await first.aclose()
        reading = asyncio.ensure_future(second.read())
        await asyncio.sleep(2)
        late = await shared(same)
        assert (await reading, await late.read()) == (b"word " * 4,) * 2
        assert (len(server.asked_at), late.usage) == (1, Usage(1, 2))
        await third.aclose()

        words = Words(1, None)
        only = await shared(same)
        assert len(server.asked_at) == 2
        del only
        await asyncio.sleep(1)
        assert words.closed

    run(main())


@pytest.mark.parametrize(
    "changed",
    [
        b'{"temperature": 0, "messages":[], "tools": [1]}',
        b'{"temperature": 0, "messages":[], "heard_of_by_nobody": 1}',
        b'{"temperature": 0, "messages":[1]}',
        b'{"temperature": 0, "messages":{}}',
    ],
)
def test_requests_with_different_bodies_are_not_shared(changed: bytes) -> None:
    async def main() -> None:
        server = Server(200, takes_s=1)
        shared = with_sharing(server)
        same = Call("small", "chat", b'{"temperature": 0, "messages":[]}')
        await asyncio.gather(shared(same), shared(Call("small", "chat", changed)))
        assert len(server.asked_at) == 2

    run(main())


def test_sampled_requests_are_not_shared() -> None:
    async def main() -> None:
        server = Server(200, takes_s=1)
        shared = with_sharing(server)
        drawn = Call("small", "chat", b'{"temperature": 0.7, "messages":[]}')
        fresh = Call("small", "chat", b'{"temperature": 0, "messages":[]}', reuse=False)
        await asyncio.gather(*(shared(call) for call in (CALL, CALL, drawn, drawn, fresh, fresh)))
        assert len(server.asked_at) == 6

    run(main())


def test_full_queue_rejects_immediately() -> None:
    async def main() -> None:
        guarded = with_throttle(Server(200, takes_s=9), Throttle(1, waiting=1))
        tasks = [asyncio.ensure_future(guarded(CALL)) for _ in range(3)]
        with pytest.raises(Overloaded, match="1 call is already queued"):
            await tasks[2]
        await asyncio.gather(*tasks[:2])

    run(main())


# Hedging.


def test_slow_requests_are_hedged_within_the_budget() -> None:
    async def main() -> None:
        count = 0

        async def now_and_then_slow(_: Call) -> Answer:
            nonlocal count
            count += 1
            await asyncio.sleep(100 if count % 30 == 0 else 1)
            return Answer(200, b"{}")

        hedges = Hedges()
        took_s = []
        for _ in range(300):
            started_at = now()
            await hedged(lambda: now_and_then_slow(CALL), lambda: now_and_then_slow(CALL), hedges)
            took_s.append(now() - started_at)
        assert max(took_s) < 3
        assert 300 < count <= 300 * 1.05

    run(main())


def test_losing_hedge_is_cancelled() -> None:
    async def main() -> None:
        slow = Server(200, takes_s=9)
        hedges = Hedges()
        for _ in range(60):
            hedges.answered(1)
        response = await hedged(lambda: slow(CALL), lambda: Server(200, takes_s=1)(CALL), hedges)
        assert (response.status, now()) == (200, pytest.approx(2.1))
        assert (hedges.made, slow.running) == (1, 0)

    run(main())


# Spans.


def test_span_ends_with_the_response_and_records_usage() -> None:
    async def main() -> None:
        spans = SpanRecorder("node")
        span = begin_span(spans, STREAMED)
        assert span is not None
        response = await answer_within(span, Server(lambda: Answer(200, chunks=Words(0, 0))), STREAMED)
        assert not spans.ring
        await response.read()
        (done,) = spans.ring
        assert (done.name, done.error) == ("chat small", "")
        attributes = {name: value for name, value in done.attributes.items() if name.startswith("gen_ai.")}
        assert float(attributes.pop("gen_ai.response.time_to_first_chunk")) < 1
        assert attributes == {
            "gen_ai.operation.name": "chat",
            "gen_ai.provider.name": "openai",
            "gen_ai.request.model": "small",
            "gen_ai.request.stream": "true",
            "gen_ai.usage.input_tokens": "1",
            "gen_ai.usage.output_tokens": "2",
        }
        assert "messages" not in str(done)

    run(main())
