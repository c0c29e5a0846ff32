"""Helpers that step the SWIM core without sockets and filter its effects."""

from __future__ import annotations

import random
from collections.abc import Iterable

from meshnode.cluster.membership.effects import Changed, Effect, Send
from meshnode.cluster.membership.messages import Alive, Claim, Gossip, Record, encode
from meshnode.cluster.membership.settings import LAN, Settings
from meshnode.cluster.membership.swim import Swim
from tests.simulation.membership import make_record

ME = make_record("me")
A, B, C = make_record("a"), make_record("b"), make_record("c")


def swim_with(*others: Record, settings: Settings = LAN, seed: int = 1) -> Swim:
    swim = Swim(ME, settings, random.Random(seed))
    deliver(swim, *(Alive(other) for other in others))
    return swim


def deliver(swim: Swim, *claims: Claim, source: Record = A) -> list[Effect]:
    return swim.step(Gossip(source.node_id, [encode(claim) for claim in claims]), source.address)


def state(swim: Swim, record: Record) -> str | None:
    member = swim.member(record.node_id)
    return member.state if member is not None else None


def run(swim: Swim, ticks: int) -> list[Effect]:
    return [effect for _ in range(ticks) for effect in swim.tick()]


def sent(effects: Iterable[Effect], kind: type) -> list[Send]:
    return [effect for effect in effects if isinstance(effect, Send) and isinstance(effect.message, kind)]


def changes(effects: Iterable[Effect]) -> list[tuple[str, str | None, str]]:
    found = [effect.change for effect in effects if isinstance(effect, Changed)]
    return [(change.member.name, change.before, change.member.state) for change in found]
