"""Datagram encryption and replay protection."""

from __future__ import annotations

import os

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshnode.cluster.membership.messages import SEAL_BYTES
from meshnode.cluster.membership.udp_transport import Dropped, PlainEnvelope
from meshnode.cluster.security.datagram_encryption import SealedEnvelope
from meshnode.cluster.security.keyfile import KeyFile, make_key
from meshnode.cluster.security.keyring import KeyRing
from meshnode.cluster.security.replay_protection import GRACE_S, SKEW_S, WINDOW, ReplayWindow, SenderEpochs

KEY = make_key()
MESH, OTHER_MESH = "1" * 32, "2" * 32
A, B, C = "a" * 32, "b" * 32, "c" * 32


class Clock:
    def __init__(self, now_s: float = 1_000_000.0) -> None:
        self.now_s = now_s

    def __call__(self) -> int:
        return int(self.now_s * 1000)


def envelope(node_id: str, *keys: object, clock: Clock | None = None) -> SealedEnvelope:
    return SealedEnvelope(KeyRing(KeyFile(keys or (KEY,))), node_id, clock=clock or Clock())  # type: ignore[arg-type]  # keys


def reason(receiver: SealedEnvelope, datagram: bytes, mesh_id: str | None = MESH) -> str:
    with pytest.raises(Dropped) as dropped:
        receiver.open(datagram, mesh_id)
    return str(dropped.value)


def test_datagram_round_trips_within_the_reserved_overhead() -> None:
    a, b = envelope(A), envelope(B)
    for peer in ("", B):
        sealed = a.seal(b"body", MESH, peer)
        assert len(sealed) - len(b"body") <= SEAL_BYTES
        assert b"body" not in sealed
        assert b.open(sealed, MESH) == (b"body", False)
    assert b.open(a.seal(b"join", None), None) == (b"join", True)
    assert b.open(a.seal(b"join", None), MESH) == (b"join", True)


def test_replayed_datagram_is_dropped() -> None:
    a, b = envelope(A), envelope(B)
    first, second, third = (a.seal(b"%d" % n, MESH) for n in range(3))
    assert b.open(third, MESH)[0] == b"2"
    assert b.open(first, MESH)[0] == b"0"  # reordered, not replayed
    for datagram in (first, third, first):
        assert reason(b, datagram) == "replayed"
    assert b.open(second, MESH)[0] == b"1"


def test_replayed_join_request_is_dropped() -> None:
    a, b = envelope(A), envelope(B)
    request = a.seal(b"let me in", None)
    b.open(request, MESH)
    assert reason(b, request) == "replayed"


def test_a_datagram_does_nothing_in_another_mesh() -> None:
    sealed = envelope(A).seal(b"body", MESH)
    assert reason(envelope(B, make_key()), sealed) == "other_key"
    assert reason(envelope(B), sealed, OTHER_MESH) == "forged"  # the same key, used for two meshes
    assert reason(envelope(B), sealed, None) == "other_mesh"


def test_a_datagram_to_one_node_does_nothing_at_another() -> None:
    sealed = envelope(A).seal(b"body", MESH, B)
    assert reason(envelope(C), sealed) == "forged"


def test_plain_and_encrypted_envelopes_reject_each_other() -> None:
    assert reason(envelope(B), PlainEnvelope().seal(b"body" * 20, MESH)) == "not_sealed"
    with pytest.raises(Dropped):
        PlainEnvelope().open(envelope(A).seal(b"body", MESH), MESH)


def test_each_changed_byte_is_noticed() -> None:
    a = envelope(A)
    sealed = a.seal(b"body", MESH, B)
    for at in range(len(sealed)):
        changed = bytearray(sealed)
        changed[at] ^= 0x40
        with pytest.raises(Dropped):
            envelope(B).open(bytes(changed), MESH)


@given(st.binary(max_size=200))
def test_garbage_is_dropped(junk: bytes) -> None:
    receiver = envelope(B)
    for datagram in (junk, b"mn\x02" + junk, b"mn\x02" + bytes.fromhex(KEY.key_id) + junk):
        with pytest.raises(Dropped):
            receiver.open(datagram, MESH)
    assert len(receiver._epochs) == 0  # invalid datagrams create no state


def test_restarted_sender_is_accepted_immediately() -> None:
    b = envelope(B)
    for _ in range(3):
        a = envelope(A)  # a new epoch restarts the sequence numbers
        assert b.open(a.seal(b"I am back", MESH), MESH)[0] == b"I am back"


def test_replay_after_a_receiver_restart_is_dropped() -> None:
    clock = Clock()
    a, b = envelope(A, clock=clock), envelope(B, clock=clock)
    recorded = [a.seal(b"%d" % n, MESH) for n in range(3)]
    for datagram in recorded:
        b.open(datagram, MESH)
    clock.now_s += GRACE_S + 0.1
    restarted = envelope(B, clock=clock)
    for datagram in recorded:
        assert reason(restarted, datagram) == "untimely"
    clock.now_s += 0.1
    assert restarted.open(a.seal(b"new", MESH), MESH)[0] == b"new"
    for datagram in recorded:  # these predate the first accepted datagram of the epoch
        assert reason(restarted, datagram) == "untimely"


def test_large_clock_skew_blocks_only_new_epochs() -> None:
    ours, theirs = Clock(), Clock()
    a, b = envelope(A, clock=theirs), envelope(B, clock=ours)
    theirs.now_s -= SKEW_S + 1
    assert reason(b, a.seal(b"early", MESH)) == "untimely"
    theirs.now_s = ours.now_s + SKEW_S - 1
    b.open(a.seal(b"within", MESH), MESH)
    theirs.now_s -= 10 * SKEW_S
    assert b.open(a.seal(b"set back", MESH), MESH)[0] == b"set back"


def test_requester_with_a_fast_clock_accepts_the_response() -> None:
    ahead, seeds = Clock(1_000_000 + SKEW_S - 1), Clock()
    joiner, seed, third = envelope(A, clock=ahead), envelope(B, clock=seeds), envelope(C, clock=seeds)
    assert reason(joiner, seed.seal(b"unasked", MESH)) == "untimely"
    seed.open(joiner.seal(b"let me in", None), None, "joiner:1")
    assert joiner.open(seed.seal(b"come in", None, address="joiner:1"), None, "seed:1") == (b"come in", True)
    assert joiner.open(seed.seal(b"and later", MESH), MESH)[0] == b"and later"
    assert reason(joiner, third.seal(b"from one it has not spoken to", MESH, address="joiner:1")) == "untimely"


def test_datagram_for_an_earlier_epoch_is_dropped() -> None:
    ahead, ours = Clock(0), Clock()
    a, b = envelope(A, clock=ahead), envelope(B, clock=ours)
    ahead.now_s = ours.now_s + SKEW_S - 1
    a.open(b.seal(b"hello", MESH), MESH, "b:1")
    recorded = a.seal(b"for the first life", MESH, address="b:1")
    restarted = envelope(B, clock=ours)
    assert reason(restarted, recorded) == "earlier_life"
    assert b.open(recorded, MESH)[0] == b"for the first life"
    a.moved("b:1")  # membership detected the restart
    assert restarted.open(a.seal(b"for the second", MESH, address="b:1"), MESH)[0] == b"for the second"
    assert reason(restarted, recorded) == "earlier_life"


def test_evicted_epoch_cannot_be_reopened_by_an_echo() -> None:
    a, b = envelope(A), envelope(B)
    b._epochs._capacity = 1
    a.open(b.seal(b"hello", MESH), MESH, "b:1")
    recorded = a.seal(b"x", MESH, address="b:1")
    b.open(recorded, MESH)
    envelope_of_another = envelope(C)
    b.open(envelope_of_another.seal(b"y", MESH), MESH)
    assert reason(b, recorded) == "untimely"


MOVES = st.lists(
    st.tuples(st.integers(0, 2), st.integers(0, 2), st.sampled_from(["send"] * 3 + ["restart"])),
    min_size=15,
    max_size=30,
)


@settings(max_examples=40)
@given(MOVES, st.lists(st.floats(-SKEW_S / 2 + 1, SKEW_S / 2 - 1), min_size=3, max_size=3))
def test_no_datagram_counts_twice_however_clocks_differ_and_nodes_restart(
    moves: list[tuple[int, int, str]], skews: list[float]
) -> None:
    """Replay every datagram to every node after each step. Only first contacts depend on clocks."""
    clocks = [Clock(1_000_000 + skew) for skew in skews]
    nodes = [envelope(node_id, clock=clock) for node_id, clock in zip((A, B, C), clocks, strict=True)]
    recorded: list[tuple[bytes, int, bool]] = []  # datagram, receiver, whether it echoes the receiver's epoch
    opened: dict[tuple[bytes, int], int] = {}
    for at, to, move in moves:
        for clock in clocks:
            clock.now_s += 1
        if move == "restart":
            nodes[at] = envelope((A, B, C)[at], clock=clocks[at])
        elif at != to:
            address = f"{to}:1"
            named = address in nodes[at]._peer_epochs
            recorded.append((nodes[at].seal(b"body", MESH, (A, B, C)[to], address), to, named))
        for datagram, receiver, named in recorded:
            for other, node in enumerate(nodes):
                try:
                    node.open(datagram, MESH, f"{at}:1" if (datagram, receiver, named) == recorded[-1] else "")
                except Dropped:
                    continue
                assert other == receiver
                opened[datagram, other] = opened.get((datagram, other), 0) + 1
                if named or not any(skews):
                    assert opened[datagram, other] == 1


def test_keys_are_rotated_without_a_datagram_lost() -> None:
    old, new = make_key(), make_key()
    rings = {node: KeyRing(KeyFile((old,))) for node in (A, B)}
    a, b = (SealedEnvelope(rings[node], node, clock=Clock()) for node in (A, B))

    def exchange() -> None:
        assert b.open(a.seal(b"x", MESH, B), MESH)[0] == b"x"
        assert a.open(b.seal(b"y", MESH, A), MESH)[0] == b"y"

    exchange()
    recorded = a.seal(b"recorded", MESH, B)
    for step in (KeyFile((old, new)), KeyFile((new, old)), KeyFile((new,))):
        for ring in rings.values():
            ring.replace(step)
            exchange()
    assert reason(b, recorded) == "other_key"


def test_window_accepts_each_sequence_once_in_any_order() -> None:
    window = ReplayWindow()
    taken = [5, 1, WINDOW + 3, WINDOW + 2, 4]
    for sequence in taken:
        assert window.is_new(sequence)
        window.mark_seen(sequence, 0)
    assert not any(window.is_new(sequence) for sequence in taken)
    assert not window.is_new(3)  # older than the window, so treated as seen
    assert window.is_new(WINDOW + 1)


@given(st.lists(st.integers(0, 3 * WINDOW), max_size=60))
def test_a_window_agrees_with_a_set(sequences: list[int]) -> None:
    window, seen, highest = ReplayWindow(), set(), -1
    for sequence in sequences:
        expected = sequence not in seen and sequence > highest - WINDOW
        assert window.is_new(sequence) == expected
        if expected:
            window.mark_seen(sequence, 0)
            seen.add(sequence)
            highest = max(highest, sequence)


def test_evicted_epoch_cannot_be_replayed() -> None:
    epochs: SenderEpochs[None] = SenderEpochs(1_000_000, most=2)
    for n in range(3):
        window = ReplayWindow()
        window.mark_seen(1, 1_000_010 + n)
        epochs.store(os.urandom(10), window, None)
    assert len(epochs) == 2
    assert not epochs.timely(1_000_010, 1_000_100)
    assert epochs.timely(1_000_011, 1_000_100)


def test_first_contact_works_after_the_clock_is_set_back_before_the_start() -> None:
    epochs: SenderEpochs[None] = SenderEpochs(7_200_000)
    assert epochs.timely(3_600_000, 3_600_000)
    assert not epochs.timely(3_599_000, 3_600_100)
