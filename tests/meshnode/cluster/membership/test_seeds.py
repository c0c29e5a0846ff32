"""Seeds that name a channel port instead of the gossip port."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.errors import JoinError
from tests.meshnode.nodes import Nodes
from tests.support.ports import free_base


@pytest.mark.parametrize("keyed", [True, False])
async def test_channel_port_error_names_the_gossip_port(tmp_path: Path, keyed: bool) -> None:
    settings = {"key_file": tmp_path / "mesh.key"} if keyed else {}
    if keyed:
        save_keys(tmp_path / "mesh.key", KeyFile((make_key(),)))
    nodes, base = Nodes(), free_base()
    try:
        await nodes.start("n1", port=base, **settings)
        for offset in (1, 4):
            with pytest.raises(JoinError, match=f"a channel port of n1; join it with --seed 127.0.0.1:{base}\\)"):
                await nodes.start("n2", seeds=[f"127.0.0.1:{base + offset}"], **settings)
    finally:
        await nodes.close()
