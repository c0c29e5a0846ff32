"""Members offer more programs than a gossip record can name."""

from meshnode import Config, CoreNode
from meshnode.cluster.membership.release_info import PROTOCOL_LEVEL
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from tests.support.internals import components_of
from tests.support.waiting import until


async def test_peers_see_a_thousand_programs_and_each_change(tmp_path):
    save_keys(key_file := tmp_path / "mesh.key", KeyFile((make_key(),)), new=True)
    names = [f"classify_ticket_{number}" for number in range(1000)]
    async with CoreNode(Config(name="a", port=0, key_file=key_file, tags={"gpu": "yes"})) as host:
        membership = components_of(host).membership
        membership.set_programs(names)
        async with CoreNode(Config(name="b", port=0, key_file=key_file, seeds=[host.ready["gossip"]])) as peer:
            for seen in (host.members()[0], peer.members()[0]):
                assert (seen.programs, seen.tags, seen.protocol_level) == (set(names), {"gpu": "yes"}, PROTOCOL_LEVEL)
            for offered in (names[:500], ["x" * 2000], ["qa"]):
                membership.set_programs(offered)
                await until(lambda offered=offered: peer.members()[0].programs == set(offered))
