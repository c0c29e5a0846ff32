"""A seed with the port of something else that the node there has."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.errors import JoinError
from tests.meshnode.nodes import Nodes
from tests.ports import free_base


@pytest.mark.parametrize("keyed", [True, False])
async def test_who_names_the_port_of_a_channel_is_told_the_right_one(tmp_path: Path, keyed: bool) -> None:
    settings = {"key_file": tmp_path / "mesh.key"} if keyed else {}
    if keyed:
        save_keys(tmp_path / "mesh.key", KeyFile((make_key(),)))
    nodes, base = Nodes(), free_base()
    try:
        await nodes.start("n1", port=base, **settings)
        for offset in (1, 4):
            with pytest.raises(JoinError, match=f"a channel of n1; join it with --seed 127.0.0.1:{base}\\)"):
                await nodes.start("n2", seeds=[f"127.0.0.1:{base + offset}"], **settings)
    finally:
        await nodes.close()
