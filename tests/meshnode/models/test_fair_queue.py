"""Fair allocation of an endpoint's slots: waiting for a limit does not delay other callers."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Iterable
from random import Random

import pytest

from consensus.machines.ledger import Rules
from meshnode.errors import Overloaded
from meshnode.models.middleware.fair_queue import MAX_INTERACTIVE_STREAK, flow_of
from meshnode.models.middleware.throttle import Throttle, with_throttle
from meshnode.models.request_types import Answer, Call, Origin
from tests.meshnode.models.clock import run
from tests.meshnode.models.stub import Stub, completion
from tests.support.model_mesh import mesh
from tests.support.waiting import until


def call(takes_s: float = 1.0, *, stream: bool = False, **origin: str) -> Call:
    return Call("m", "chat", str(takes_s).encode(), stream, origin=Origin(**origin))


class Endpoint:
    """Records the order in which requests start. A request's body is its duration."""

    def __init__(self, slots: int, **options: int) -> None:
        self.started: list[Call] = []
        self.throttle = Throttle(slots, **options)
        self.send = with_throttle(self._serve, self.throttle)

    async def _serve(self, request: Call) -> Answer:
        self.started.append(request)
        await asyncio.sleep(float(request.body))
        return Answer(200, b"{}")

    def submit(self, calls: Iterable[Call]) -> list[asyncio.Future[Answer]]:
        return [asyncio.ensure_future(self.send(one)) for one in calls]


@pytest.mark.parametrize(
    "backlog",
    [
        [call(user="bulk")] * 50,
        [call(user=f"user {number % 10}") for number in range(100)],
        [call(user="person", run=f"run {number}") for number in range(50)],
        [call(user="person")] * 50,
    ],
    ids=["another user", "many users", "the same user's runs", "a script with the same key"],
)
@pytest.mark.parametrize("slots", [1, 8])
def test_interactive_request_gets_the_next_slot(backlog: list[Call], slots: int) -> None:
    async def main() -> None:
        endpoint, question = Endpoint(slots), call(user="person", stream=True)
        endpoint.submit(backlog)
        await asyncio.sleep(1.5)
        before = len(endpoint.started)
        await endpoint.send(question)
        assert endpoint.started[before] is question

    run(main())


def test_slots_are_shared_by_user_and_then_by_run() -> None:
    async def main() -> None:
        endpoint = Endpoint(12)
        for user, name in (("a", "1"), ("a", "2"), ("a", "3"), ("b", "4")):
            endpoint.submit([call(user=user, run=name)] * 100)
        await asyncio.sleep(10.5)
        assert Counter(one.origin.run for one in endpoint.started[12:]) == {"1": 20, "2": 20, "3": 20, "4": 60}

    run(main())


def test_long_requests_do_not_crowd_out_short_ones() -> None:
    async def main() -> None:
        endpoint = Endpoint(8)
        endpoint.submit([call(10, user="long")] * 50 + [call(1, user="short")] * 500)
        await asyncio.sleep(59.5)
        assert sum(one.origin.user == "short" for one in endpoint.started) == 4 * 50

    run(main())


def test_interactive_requests_do_not_starve_a_run() -> None:
    async def main() -> None:
        endpoint = Endpoint(1)
        await asyncio.gather(*endpoint.submit([call(run="r")] * 3 + [call(user=str(n)) for n in range(30)]))
        turns = [at for at, one in enumerate(endpoint.started) if one.origin.run]
        assert turns == [0, MAX_INTERACTIVE_STREAK + 1, 2 * MAX_INTERACTIVE_STREAK + 2]

    run(main())


def test_full_queue_rejects_the_caller_who_fills_it() -> None:
    async def main() -> None:
        endpoint = Endpoint(1, waiting=5)
        *bulk, person = await asyncio.gather(
            *endpoint.submit([*[call(user="bulk")] * 6, call(user="person")]), return_exceptions=True
        )
        assert [type(one) for one in (*bulk, person)] == [*[Answer] * 5, Overloaded, Answer]

    run(main())


@pytest.mark.parametrize("seed", range(5))
def test_no_slot_is_lost_or_exceeded_when_requests_pause_and_are_cancelled(seed: int) -> None:
    async def main() -> None:
        rng, throttle, working = Random(seed), Throttle(3, waiting=20), Counter[str]()

        async def serve(request: Call) -> Answer:
            if rng.random() < 0.5:
                async with throttle.released(flow_of(request)):
                    await asyncio.sleep(rng.randint(0, 2))
            working["now"] += 1
            working["most"] = max(working["most"], working["now"])
            try:
                await asyncio.sleep(rng.randint(0, 2))
            finally:
                working["now"] -= 1
            return Answer(200, b"{}")

        async def client() -> None:
            await asyncio.sleep(rng.randint(0, 20))
            request = call(user=rng.choice("abc"), run=rng.choice(("", "r")))
            await asyncio.wait_for(with_throttle(serve, throttle)(request), rng.choice((1, 2, 3, 500)))

        outcomes = await asyncio.gather(*(client() for _ in range(150)), return_exceptions=True)
        assert {type(one) for one in outcomes} <= {type(None), TimeoutError, Overloaded}
        assert (throttle.running, throttle.waiting, working["most"]) == (0, 0, 3)

    run(main())


def chat(text: str, user: str, **fields: int) -> Call:
    body = {"model": "m", "messages": [{"role": "user", "content": text}], "temperature": 0, **fields}
    return Call("m", "chat", json.dumps(body).encode(), origin=Origin(user=user))


async def test_users_limit_delays_only_that_user() -> None:
    async with Stub(completion("hello")) as stub, mesh({"m": {"base": stub.base, "parallel": 1}}) as (node,):
        await node.models.limits.set("user alice", Rules(requests=1, tokens=10_000))
        alice = [asyncio.ensure_future(node.models.ask(chat(str(number), "alice"))) for number in range(20)]
        await until(lambda: node.models.limits.waiting() == {"the limit of user alice: 1 a minute": 19})
        for text in ("another question", "19"):  # the second is identical to one that alice is waiting with
            assert (await node.models.ask(chat(text, "bob"))).status == 200
        assert (await node.models.ask(chat("too large", "alice", max_tokens=20_000))).status == 402
        await node.models.limits.set("user alice", Rules(requests=1000))
        assert {response.status for response in await asyncio.gather(*alice)} == {200}


async def test_callers_take_turns_at_a_models_limit() -> None:
    async with Stub(completion("hello")) as stub, mesh({"m": {"base": stub.base, "parallel": 2}}) as (node,):
        await node.models.limits.set("model m", Rules(requests=1))
        await node.models.ask(chat("uses up the limit", "bulk"))
        calls = [*(chat(str(number), "bulk") for number in range(20)), chat("question", "person")]
        pending = asyncio.gather(*map(node.models.ask, calls))
        await until(lambda: sum(node.models.limits.waiting().values()) == 21)
        await node.models.limits.set("model m", Rules(requests=1000, parallel=1))
        await pending
        assert [one.json["messages"][0]["content"] for one in stub.asked[1:3]] == ["0", "question"]
