"""A member without a name gets one that others can call it by."""

import os

import pytest

from meshnode import Config, CoreNode
from meshnode.core.node_identity import make_identity
from tests.support.waiting import until

HANDLERS = {"who": lambda _, context: context.node.node_id}


def identities_with_a_common_prefix():
    """Return two identities whose ids share exactly their first four digits."""
    by_prefix = {}
    while True:
        identity = make_identity()
        earlier = by_prefix.setdefault(identity.node_id[:4], identity)
        if earlier.node_id[4] != identity.node_id[4]:
            return earlier, identity


def name_host(monkeypatch, name):
    system, _, *rest = os.uname()
    monkeypatch.setattr(os, "uname", lambda: os.uname_result((system, name, *rest)))


async def assert_a_call_by_name_arrives(**settings):
    async with CoreNode(Config(port=0), handlers=HANDLERS) as first:
        config = Config(port=0, seeds=[first.ready["gossip"]], **settings)
        async with CoreNode(config, handlers=HANDLERS) as second:
            await until(lambda: len(first.members()) == 2, "both to meet")
            assert await first.call(second.name, "who") == second.node_id


@pytest.mark.parametrize("role", ["node", "client"])
async def test_members_with_similar_ids_get_their_own_calls(monkeypatch, role):
    identities = iter(identities_with_a_common_prefix())
    monkeypatch.setattr("meshnode.core.node_identity.make_identity", lambda: next(identities))
    await assert_a_call_by_name_arrives(role=role)


async def test_members_join_on_a_host_with_the_longest_name(monkeypatch, tmp_path):
    name_host(monkeypatch, "h" * 63)
    await assert_a_call_by_name_arrives(data_dir=tmp_path)


def test_a_persistent_identity_keeps_its_released_name(monkeypatch, tmp_path):
    name_host(monkeypatch, "lab.example.org")
    for node in (CoreNode(Config(data_dir=tmp_path)), CoreNode(identity=make_identity())):
        assert node.name == f"lab-{node.node_id[:4]}"
