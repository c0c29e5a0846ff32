"""Routes, the header of forwarded datagrams, and the sizes that let relayed gossip fit an MTU of 1280."""

from __future__ import annotations

import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.cluster.membership.join import answer_join
from meshnode.cluster.membership.messages import (
    DATAGRAM_BYTES,
    NO_LOAD,
    PACKET_BYTES,
    RECORD_BYTES,
    SEAL_BYTES,
    Ack,
    Alive,
    JoinRequest,
    Record,
    decode_datagram,
    encode,
    encode_datagrams,
)
from meshnode.cluster.membership.settings import LAN
from meshnode.cluster.membership.swim import Swim
from meshnode.cluster.membership.udp_transport import Dropped, PlainEnvelope
from meshnode.cluster.relay.routes import Route, RouteTable, decode_route, parse_route
from meshnode.cluster.relay.server import FORWARDED, HEADER_BYTES, unwrap_forwarded, wrap_forwarded
from meshnode.cluster.security.datagram_encryption import SealedEnvelope
from meshnode.cluster.security.keyfile import KeyFile, MeshKey, make_key
from meshnode.cluster.security.keyring import KeyRing
from meshnode.core.addresses import split_address
from meshnode.mesh import Member

A, B = "a" * 32, "b" * 32
SOURCE, TARGET = Route(A, b"from"), Route(B, b"dest")


def keyed(*keys: MeshKey) -> SealedEnvelope:
    return SealedEnvelope(KeyRing(KeyFile(keys)), A)


def largest_record() -> Record:
    record = Record(A, "a", 1 << 52, "host:7700", 1 << 52, certificate=bytes(256))
    return msgspec.structs.replace(record, certificate=bytes(256 + RECORD_BYTES - len(encode(Alive(record)))))


def test_a_forwarded_datagram_fits_the_minimum_ipv6_mtu() -> None:
    assert 40 + 8 + HEADER_BYTES + DATAGRAM_BYTES == 40 + 8 + PACKET_BYTES == 1280


def test_a_forwarded_datagram_is_accepted_without_a_key_and_during_a_key_rotation() -> None:
    old, new = make_key(), make_key()
    for sender, receiver in ((PlainEnvelope(), PlainEnvelope()), (keyed(new, old), keyed(old, new))):
        packet = wrap_forwarded(sender, SOURCE, TARGET, b"gossip")
        assert len(packet) == HEADER_BYTES + len(b"gossip")
        assert unwrap_forwarded(receiver, B, packet) == (SOURCE, TARGET, b"gossip")


def test_a_forwarded_datagram_is_dropped_if_altered_misdirected_or_sent_without_the_key() -> None:
    envelope = keyed(make_key())
    packet = wrap_forwarded(envelope, SOURCE, TARGET, b"gossip")
    altered = [packet[:at] + bytes([packet[at] ^ 1]) + packet[at + 1 :] for at in range(len(FORWARDED), len(packet))]
    misdirected = wrap_forwarded(envelope, SOURCE, Route(A, TARGET.handle), b"gossip")
    foreign = [wrap_forwarded(other, SOURCE, TARGET, b"gossip") for other in (PlainEnvelope(), keyed(make_key()))]
    for invalid in (*altered, misdirected, *foreign):
        with pytest.raises(Dropped, match="forged"):
            unwrap_forwarded(envelope, B, invalid)


def test_the_largest_record_is_sent_apart_from_a_message_that_it_would_overflow() -> None:
    updates = [encode(Alive(largest_record())), bytes(170)]
    bodies = encode_datagrams(Ack(1, A, 1 << 52, NO_LOAD, updates))
    assert max(map(len, bodies)) + SEAL_BYTES <= DATAGRAM_BYTES
    messages = [decode_datagram(body) for body in bodies]
    assert [update for message in messages for update in message.updates] == updates
    assert messages[-1] == Ack(1, A, 1 << 52, NO_LOAD)


def test_the_largest_record_fits_a_join_response() -> None:
    swim = Swim(largest_record(), LAN, random.Random(1))
    response = answer_join(JoinRequest(bytes(16), B, "b", ""), swim, "m" * 32, dials_back=True)
    assert len(encode(response)) + SEAL_BYTES <= PACKET_BYTES - 1


@given(st.binary(min_size=20, max_size=20))
def test_a_route_survives_both_encodings(data: bytes) -> None:
    route = decode_route(data)
    assert route.encode() == data
    assert parse_route(route.address) == route
    assert split_address(route.address)[0].endswith(".invalid")  # older releases parse every address


@given(st.text(max_size=50))
def test_no_other_address_parses_as_a_route(host: str) -> None:
    route = parse_route(f"{host}.invalid:7700")
    assert route is None or route.address == f"{host}.invalid:7700"


def test_a_reused_address_leads_to_its_live_member() -> None:
    routes = RouteTable()
    routes.update(Member(name="new", node_id=B, state="alive", address="host:7700"))
    routes.update(Member(name="old", node_id=A, state="dead", address="host:7700"))
    assert routes.route_of("host:7700") == Route(B)
    routes.forget(A)
    assert routes.route_of("host:7700") == Route(B)
    routes.update(Member(name="new", node_id=B, state="alive", address="other:7700"))
    assert (routes.route_of("host:7700"), routes.address_of(Route(B))) == (None, "other:7700")
