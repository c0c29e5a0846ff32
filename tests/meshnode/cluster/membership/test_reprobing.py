"""Repeated probes before a suspicion is gossiped."""

from __future__ import annotations

import random

from meshnode.cluster.membership.effects import Changed, Effect, Send
from meshnode.cluster.membership.messages import Ack, Alive, Ping, PingRequest, encode
from meshnode.cluster.membership.settings import LAN
from meshnode.cluster.membership.suspicion import reprobes_before_suspicion
from meshnode.cluster.membership.swim import Swim
from tests.meshnode.cluster.membership.steps import sent
from tests.simulation.membership import make_record

INTERVAL = LAN.probe_interval_ticks
MANY = [make_record(f"m{number}") for number in range(99)]
FEW = MANY[:4]


def knowing(others: list) -> Swim:
    swim = Swim(make_record("me"), LAN, random.Random(1))
    for other in others:
        swim.submit_claim(encode(Alive(other)))
    return swim


def suspects(effects: list[Effect]) -> set[str]:
    return {effect.change.member.name for effect in effects if isinstance(effect, Changed) and _is_suspect(effect)}


def _is_suspect(effect: Changed) -> bool:
    return effect.change.member.state == "suspect"


def pings(effects: list[Effect]) -> list[Ping]:
    return [effect.message for effect in effects if isinstance(effect, Send) and isinstance(effect.message, Ping)]


def test_large_mesh_reprobes_before_suspecting() -> None:
    reprobes = reprobes_before_suspicion(LAN, len(MANY) + 1)
    assert reprobes == 3
    assert reprobes_before_suspicion(LAN, len(FEW) + 1) == 0
    for others, rounds in ((MANY, 1 + reprobes), (FEW, 1)):
        swim = knowing(others)
        silent = others[0]
        swim.probe_on_hint(silent.node_id)
        probes = set()
        while silent.name not in suspects(effects := swim.tick()):
            requests = [send.message for send in sent(effects, PingRequest)]
            probes |= {request.sequence for request in requests if request.target == silent.node_id}
        assert len(probes) == rounds


def test_late_ack_cancels_reprobing() -> None:
    swim = knowing(MANY)
    (ping,) = pings(swim.probe_on_hint(MANY[0].node_id))
    swim.tick(2 * INTERVAL)
    swim.step(Ack(ping.sequence, MANY[0].node_id, MANY[0].started, (0, 0, 0)), MANY[0].address)
    assert MANY[0].name not in suspects(swim.tick(3 * INTERVAL))


def test_hinted_probes_are_limited() -> None:
    swim = knowing(MANY)
    assert len([ping for other in MANY for ping in pings(swim.probe_on_hint(other.node_id))]) == 8


def test_joiner_delays_probing_until_the_first_exchange() -> None:
    swim, seed = knowing([]), knowing(MANY)
    swim.meet(seed.alive(seed.me.node_id))
    assert not pings(swim.tick(5 * INTERVAL))
    response, _ = seed.answer_exchange(swim.offer())
    swim.finish_exchange(seed.me.node_id, response)
    assert pings(swim.tick(5 * INTERVAL))
