"""Revocations are permanent: they reach nodes that were added later, were down, were cut off or lost the list."""

import asyncio

import pytest

from meshnode.cluster.membership.effects import Expelled, Send, SendReliable
from meshnode.cluster.membership.messages import NO_LOAD, REVOKED, Ping, Revoked
from meshnode.cluster.security.keyed_mesh import REVOKED_FILE
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.core.node_identity import load_identity
from meshnode.errors import ConfigError, JoinError, StorageError
from tests.meshnode.cluster.security.claim_signer import Someone
from tests.meshnode.cluster.security.parts import certify, new_authority
from tests.support.waiting import until

CA = new_authority()


@pytest.fixture
def start(nodes):
    """Starts a certified node on the data directory of its name, without the peers of its last run."""
    save_keys(nodes.folder / "mesh.key", KeyFile((make_key(),), authority=CA.public_key))

    def start(name, *seeds):
        (nodes.folder / name / "peers.json").unlink(missing_ok=True)
        return nodes.start(name, *seeds, data_dir=certify(nodes.folder / name, CA))

    return start


@pytest.mark.parametrize("history", ["added later", "was down", "lost its list"])
@pytest.mark.sweep
async def test_a_joining_node_refuses_a_node_that_was_revoked_while_absent(start, tmp_path, history):
    lost = load_identity(tmp_path / "lost").node_id
    a = await start("a")
    if history == "was down":
        await (await start("b", a)).stop()
    a.revoke(CA.revoke(lost))
    if history == "lost its list":
        await (await start("b", a)).stop()
        (tmp_path / "b" / REVOKED_FILE).unlink()
    await a.stop()  # empties the gossip queue
    b = await start("b", await start("a"))
    assert b.security()["revoked"] == [lost]
    assert (tmp_path / "b" / REVOKED_FILE).read_text().split() == [CA.revoke(lost).hex()]
    with pytest.raises(JoinError, match="revoked this node"):
        await start("lost", b)


async def test_a_seed_that_missed_a_revocation_receives_it_from_a_joiner_and_expels_the_node(start, tmp_path):
    a = await start("a")
    lost = await start("lost", a)
    (certify(tmp_path / "b", CA) / REVOKED_FILE).write_text(CA.revoke(lost.node_id).hex())
    await start("b", a)
    await until(lambda: a.security()["revoked"] == [lost.node_id])
    with pytest.raises(JoinError, match="revoked this node"):
        await asyncio.wait_for(lost.wait_left(), 60)


@pytest.mark.slow
async def test_a_long_list_arrives_whole_with_the_join(start, tmp_path):
    ids = [f"{number:032x}" for number in range(1000)]
    (certify(tmp_path / "a", CA) / REVOKED_FILE).write_text("\n".join(CA.revoke(one).hex() for one in ids))
    assert (await start("b", await start("a"))).security()["revoked"] == ids


async def test_a_node_that_cannot_write_its_list_reports_that_and_still_enforces_it(start, tmp_path):
    lost = load_identity(tmp_path / "lost").node_id
    a, path = await start("a"), tmp_path / "a" / REVOKED_FILE
    path.mkdir()
    with pytest.raises(StorageError, match="cannot be written"):
        a.revoke(CA.revoke(lost))
    with pytest.raises(JoinError, match="revoked this node"):
        await start("lost", a)
    assert (await start("b", a)).security()["revoked"] == [lost]
    path.rmdir()
    a.revoke(CA.revoke(lost))
    assert path.read_text().split() == [CA.revoke(lost).hex()]


@pytest.mark.parametrize("content", [b"\xff\0", b"9407", b"not hex"])
async def test_a_damaged_list_is_not_taken_for_an_empty_one(start, tmp_path, content):
    (certify(tmp_path / "a", CA) / REVOKED_FILE).write_bytes(content)
    with pytest.raises(ConfigError, match="copy it from another node"):
        await start("a")


def test_one_exchange_merges_the_lists_of_both_sides_of_a_partition():
    a, b = Someone("a", ca=CA), Someone("b", ca=CA)
    a.swim.submit_claim(CA.revoke("x"))
    b.swim.submit_claim(CA.revoke("y"))
    effects = a.swim.finish_exchange(b.node_id, b.swim.answer_exchange(a.swim.offer())[0])
    (push,) = (effect.message for effect in effects if isinstance(effect, SendReliable))
    assert a.swim.finish_exchange(b.node_id, b.swim.answer_exchange(push)[0]) == []
    assert a.authority.revoked.keys() == b.authority.revoked.keys() == {"x", "y"}
    assert b.swim.answer_exchange(a.swim.offer())[0].entries == []


def test_a_revoked_node_stops_when_it_probes_a_node_that_no_longer_lists_it():
    a, lost = Someone("a", ca=CA), Someone("lost", ca=CA)
    a.swim.submit_claim(CA.revoke(lost.node_id))
    effects = a.swim.step(Ping(1, a.node_id, lost.node_id, NO_LOAD), "127.0.0.1:1")
    (ack,) = (effect.message for effect in effects if isinstance(effect, Send))
    assert Expelled() in lost.swim.step(ack, "127.0.0.1:1")


def test_an_unsigned_copy_of_a_known_revocation_is_invalid():
    a = Someone("a", ca=CA)
    a.swim.submit_claim(CA.revoke("x"))
    assert not a.authority.is_authentic(Revoked("x", REVOKED))
