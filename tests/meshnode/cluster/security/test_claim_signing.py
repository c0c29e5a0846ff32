"""Verification of signed claims in the SWIM core."""

from __future__ import annotations

import msgspec
import pytest

from meshnode.cluster.membership.effects import Expelled
from meshnode.cluster.membership.messages import (
    REVOKED,
    Alive,
    Claim,
    Dead,
    Left,
    Revoked,
    Suspect,
    decode_update,
    encode,
)
from meshnode.cluster.security.keyfile import KeyFile, make_key
from tests.meshnode.cluster.security.claim_signer import KEYS, NOW, Someone, record
from tests.meshnode.cluster.security.parts import new_authority


def test_claims_signed_by_their_author_are_accepted() -> None:
    a, b, c = Someone("a"), Someone("b"), Someone("c")
    a.hears(b.alive(), c.alive())
    assert (a.believes(b), a.believes(c)) == ("alive", "alive")
    a.hears(c.authority.sign(Suspect(b.node_id, 1, c.node_id)))
    assert a.believes(b) == "suspect"
    a.hears(dead := c.authority.sign(Dead(b.node_id, 1, c.node_id)))
    a.swim.tick(30)  # so that it can verify the claim
    assert (a.believes(b), a.swim._view.table.get(b.node_id).claim) == ("dead", encode(dead))
    a.hears(b.alive(2))
    assert a.believes(b) == "alive"
    a.hears(b.authority.sign(Left(b.node_id, 2)))
    assert a.believes(b) == "left"
    assert a.swim.statistics()["claims_refused"] == 0


def test_impersonated_claim_is_rejected_and_not_gossiped() -> None:
    a, b, c, mallory = Someone("a"), Someone("b"), Someone("c"), Someone("mallory")
    a.hears(b.alive(), c.alive())
    queued = a.swim.statistics()["queued"]
    forged: list[Claim] = [
        mallory.authority.sign(Alive(record(b.identity, "b", 2))),  # with mallory's key: its hash is not b's id
        Alive(record(b.identity, "b", 3)),  # not signed at all
        mallory.authority.sign(Left(b.node_id, 2)),
        mallory.authority.sign(Suspect(b.node_id, 1, c.node_id)),
        mallory.authority.sign(Dead(b.node_id, 1, c.node_id)),
        msgspec.structs.replace(mallory.authority.sign(Dead(b.node_id, 1, c.node_id)), identity=c.identity.public_key),
        Suspect(b.node_id, 1, c.node_id),
    ]
    a.hears(*forged)
    assert a.believes(b) == "alive"
    assert a.swim.statistics()["claims_refused"] == len(forged)
    assert a.swim.statistics()["queued"] == queued


@pytest.mark.parametrize("field", ["name", "address", "key", "tags", "incarnation", "admission", "http", "role"])
def test_tampering_with_any_record_field_is_detected(field: str) -> None:
    a, b = Someone("a"), Someone("b")
    claim = b.alive(5)
    other = {"tags": {"gpu": "yes"}, "incarnation": 6, "key": bytes(32), "admission": b"", "role": "client"}
    changed = msgspec.structs.replace(claim.record, **{field: other.get(field, "changed:1")})
    a.hears(Alive(changed))
    assert a.believes(b) is None
    a.hears(claim)
    assert a.believes(b) == "alive"


def test_a_forged_accusation_does_not_raise_ones_incarnation() -> None:
    a, b, mallory = Someone("a"), Someone("b"), Someone("mallory")
    a.hears(b.alive())
    a.hears(mallory.authority.sign(Dead(a.node_id, 77, b.node_id)), mallory.authority.sign(Suspect(a.node_id, 77, "x")))
    a.hears(mallory.authority.sign(Alive(msgspec.structs.replace(record(a.identity, "a", 88), started=7))))
    assert a.swim.me.incarnation == 1
    a.hears(b.authority.sign(Suspect(a.node_id, 77, b.node_id)))
    assert a.swim.me.incarnation == 78


def test_irrefutable_incarnation_is_rejected() -> None:
    a, b = Someone("a"), Someone("b")
    a.hears(b.alive(REVOKED))
    assert a.believes(b) is None
    a.hears(b.alive(), b.authority.sign(Suspect(a.node_id, REVOKED, b.node_id)))
    assert a.swim.me.incarnation == 1


def test_record_without_the_mesh_key_is_rejected() -> None:
    a, stranger = Someone("a"), Someone("stranger", keys=KeyFile((make_key(),)))
    a.hears(stranger.alive())
    assert a.believes(stranger) is None


def test_removing_a_key_evicts_members_without_another() -> None:
    old, new = KEYS.keys[0], make_key()
    a, b, c = (Someone(name, keys=KeyFile((old, new))) for name in "abc")
    c.ring.replace(KeyFile((new, old)))
    a.hears(b.alive(), c.alive())
    a.ring.replace(KeyFile((new,)))
    known = {someone: a.swim.record(someone.node_id) for someone in (b, c)}
    assert not a.authority.belongs(known[b])  # type: ignore[arg-type]  # received above
    assert a.authority.belongs(known[c])  # type: ignore[arg-type]
    b.ring.replace(KeyFile((new,)))
    a.hears(b.alive(2))
    assert a.authority.belongs(a.swim.record(b.node_id))  # type: ignore[arg-type]


def test_duplicate_claims_are_verified_once() -> None:
    a, b, c = Someone("a"), Someone("b"), Someone("c")
    suspicion = c.authority.sign(Suspect(b.node_id, 1, c.node_id))
    for _ in range(5):
        a.hears(b.alive(), c.alive(), suspicion)
        assert a.authority.is_authentic(suspicion)
    assert a.authority.checks == 3


def test_certificate_mode_admits_only_certified_nodes() -> None:
    ca = new_authority()
    a, b, bare = Someone("a", ca=ca), Someone("b", ca=ca), Someone("bare", ca=ca, certified=False)
    foreign = Someone("foreign", ca=new_authority())
    a.hears(b.alive(), bare.alive(), foreign.alive())
    assert [a.believes(one) for one in (b, bare, foreign)] == ["alive", None, None]
    borrowed = msgspec.structs.replace(bare.alive().record, certificate=b.alive().record.certificate)
    a.hears(Alive(borrowed))
    assert a.believes(bare) is None
    a.hears(bare.authority.sign(Dead(b.node_id, 1, bare.node_id)))  # an uncertified node cannot accuse
    assert a.believes(b) == "alive"


def test_certificate_expires() -> None:
    ca = new_authority()
    a, b = Someone("a", ca=ca), Someone("b", ca=ca)
    claim = b.alive()
    assert a.authority.is_authentic(claim)
    a.authority._clock = lambda: NOW + 101
    assert not a.authority.is_authentic(claim)


def test_revocation_is_permanent_and_reaches_later_joiners() -> None:
    ca = new_authority()
    a, b, late = Someone("a", ca=ca), Someone("b", ca=ca), Someone("late", ca=ca)
    a.hears(b.alive())
    revocation = decode_update(ca.revoke(b.node_id))
    assert isinstance(revocation, Revoked)
    a.hears(revocation)
    assert a.believes(b) == "left"
    a.hears(b.alive(10))
    assert a.believes(b) == "left"
    assert not a.authority.belongs(b.alive(11).record)
    response, _ = a.swim.answer_exchange(late.swim.offer())
    late.swim.finish_exchange(a.node_id, response)
    assert late.believes(b) == "left"
    late.hears(b.alive(12))
    assert late.believes(b) == "left"
    assert late.believes(a) == "alive"


def test_a_revocation_by_anyone_but_the_authority_is_refused() -> None:
    ca = new_authority()
    a, b, keyless = Someone("a", ca=ca), Someone("b", ca=ca), Someone("keyless")
    a.hears(b.alive())
    for forged in (new_authority().revoke(b.node_id), encode(Revoked(b.node_id, REVOKED))):
        a.swim.submit_claim(forged)
    assert a.believes(b) == "alive"
    keyless.hears(b.alive())
    keyless.swim.submit_claim(ca.revoke(b.node_id))
    assert keyless.believes(b) == "alive"  # a mesh without a CA ignores revocations


def test_a_node_that_is_revoked_stops_and_does_not_refute() -> None:
    ca = new_authority()
    a = Someone("a", ca=ca)
    effects = a.swim.submit_claim(ca.revoke(a.node_id))
    assert any(isinstance(effect, Expelled) for effect in effects)
    assert a.swim.me.incarnation == 1
