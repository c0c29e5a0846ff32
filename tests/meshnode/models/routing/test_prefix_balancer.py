"""Prompt hashing, and single routing decisions. `tests/simulation/routing` covers whole workloads."""

from __future__ import annotations

import json
from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus.machines.composite import Machine
from meshnode.models.endpoints.registry import RemoteEndpoints
from meshnode.models.endpoints.remote import ResponsePart
from meshnode.models.request_types import Answer, Call, Form, Origin
from meshnode.models.routing import prefix_balancer
from meshnode.models.routing.advertisements import Offer
from meshnode.models.routing.prefix_balancer import PrefixBalancer
from meshnode.models.routing.prompt_prefixes import prompt_of
from meshnode.programs.tasks.lanes import lane_of, lane_suffix

NAMES = "abcd"


def offers(names: str = NAMES, **changed: dict[str, Any]) -> dict[str, Offer]:
    return {name: Offer("m", 1, **{"places": 64, **changed.get(name, {})}) for name in names}


def request(api_format: Form = "chat", mark: str = "", **fields: Any) -> Call:
    return Call("m", api_format, json.dumps(fields).encode(), origin=Origin(run="r", mark=mark))


def user(text: str) -> dict[str, str]:
    return {"role": "user", "content": text}


def chat(topic: object, question: str = "?", mark: str = "") -> Call:
    return request(mark=mark, messages=[{"role": "system", "content": f"Topic {topic}. " * 1000}, user(question)])


async def route(balancer: PrefixBalancer, call: Call, among: dict[str, Offer]) -> str:
    async def respond(_: Call) -> Answer:
        return Answer(200, b"{}")

    prompt = prompt_of(call)
    name = balancer.choose(prompt, call.origin, among)
    await balancer.tracked(respond, prompt, name)(call)
    return name


FORMATS = {
    "chat": lambda shared, own: request(messages=[{"role": "system", "content": shared}, user(own)]),
    "one message": lambda shared, own: request(messages=[user(shared + own)]),
    "tools": lambda shared, own: request(messages=[user(own)], tools=[{"description": shared}]),
    "messages": lambda shared, own: request("messages", messages=[user(own)], system=shared),
    "responses": lambda shared, own: request("responses", input=own, instructions=shared),
    "completions": lambda shared, own: request("completions", seed=len(own), prompt=shared + own),
    "rerank": lambda shared, own: request("rerank", documents=[own], query=shared),
}


@pytest.mark.parametrize("form", FORMATS)
async def test_nodes_agree_on_a_prefix_and_spread_different_ones(form: str) -> None:
    used = set()
    for topic in range(24):
        calls = [FORMATS[form](f"Topic {topic:02}. " * 700, "Why? " * length) for length in (1, 9, 30)]
        (name,) = {await route(PrefixBalancer(), call, offers()) for call in calls}
        used.add(name)
    assert used == set(NAMES)


async def test_removing_an_endpoint_moves_only_its_prefixes() -> None:
    for topic in range(30):
        before, after = [await route(PrefixBalancer(), chat(topic), offers(names)) for names in ("abcd", "abc")]
        assert before in (after, "d")


async def test_common_preamble_does_not_attract_every_prompt() -> None:
    balancer = PrefixBalancer()
    calls = [request(prompt="Preamble. " * 100 + f"Topic {topic}. " * 1000) for topic in range(24)]
    assert {await route(balancer, call, offers()) for call in calls} == set(NAMES)


async def test_growing_conversation_stays_through_small_load_changes() -> None:
    balancer, turns, used = PrefixBalancer(), [user("Begin. " * 500)], set()
    shared = {name: {"in_flight": 8} for name in NAMES}  # other nodes' requests
    for turn in range(30):
        used.add(await route(balancer, request(messages=turns), offers(**shared)))
        turns += [{"role": "assistant", "content": f"{turn} " * 300}, user("Go on.")]
    (name,) = used
    assert await route(balancer, request(messages=turns), offers(**{**shared, name: {"in_flight": 11}})) == name


@pytest.mark.parametrize("trouble", [{"in_flight": 12}, {"state": "failing"}, {"state": "busy"}])
async def test_nodes_leave_a_troubled_endpoint_for_the_same_other_one(trouble: dict[str, Any]) -> None:
    nodes = [PrefixBalancer() for _ in range(3)]
    (first,) = {await route(node, chat(1), offers()) for node in nodes}
    (second,) = {await route(node, chat(1), offers(**{first: trouble})) for node in nodes}
    assert second != first


async def test_larger_endpoint_gets_more_prefixes() -> None:
    among = offers("ab", a={"places": 512})
    counts = Counter([await route(PrefixBalancer(), chat(topic), among) for topic in range(60)])
    assert counts["a"] > 45


async def test_slow_endpoint_is_avoided_and_tried_again_later() -> None:
    now = 0.0
    balancer, among = PrefixBalancer(lambda: now), offers("ab", a={"tokens_s": 2.0}, b={"tokens_s": 50.0})
    assert [await route(balancer, chat(topic), among) for topic in range(30)].count("a") == 1
    now += prefix_balancer.RETRY_SLOW_S + 1
    assert [await route(balancer, chat(topic), among) for topic in range(30, 60)].count("a") == 1


async def test_lanes_are_dealt_to_servers_in_turn() -> None:
    among = offers("abc", a={"servers": 2})
    calls = [chat(lane, mark=f"task-7{lane_suffix(lane)}") for lane in range(8)]
    assert Counter([await route(PrefixBalancer(), call, among) for call in calls]) == {"a": 4, "b": 2, "c": 2}


async def test_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_balancer, "MAX_BLOCKS", 50)
    balancer = PrefixBalancer()
    for topic in range(30):
        await route(balancer, chat(topic), offers())
    assert len(balancer._prefixes) == 50
    assert not any(prefix.in_flight for prefix in balancer._prefixes.values())


@given(st.binary() | st.builds(lambda text: json.dumps({"prompt": text * 20}).encode(), st.text()), st.text())
def test_any_body_and_mark_can_be_placed(body: bytes, mark: str) -> None:
    call = Call("m", "chat", body, origin=Origin(mark=f"@{mark}"))
    assert PrefixBalancer().choose(prompt_of(call), call.origin, offers(a={"places": 0, "servers": 0})) in NAMES
    assert lane_of(mark + lane_suffix(3)) == 3


async def test_load_in_a_response_outweighs_a_late_advertisement(monkeypatch: pytest.MonkeyPatch) -> None:
    class Peer:
        state = SimpleNamespace(machine=Machine())

        async def request(self, *_: object, **__: object) -> ResponsePart:
            return ResponsePart(b"{}", 200, whole=True, in_flight=3)

    now = 0.0
    monkeypatch.setattr("meshnode.models.endpoints.remote.monotonic", lambda: now)
    peers = RemoteEndpoints(Peer(), dict)
    peers.merge("b", [Offer("m", 1, in_flight=9)])
    endpoint = peers.of("m")["b"]
    await endpoint.answer(chat(1))
    peers.merge("b", [Offer("m", 2, in_flight=7)])
    assert endpoint.offer().in_flight == 3
    now += 2
    assert endpoint.offer().in_flight == 7
