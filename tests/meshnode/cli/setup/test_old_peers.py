"""Which old peers prevent a restart. tests/compatibility/test_older_members.py has real ones, which are alive."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from meshnode.cli.connection import http_client
from meshnode.cli.setup import background
from meshnode.core.host.saved_mesh import SavedMesh
from meshnode.errors import MeshError


@pytest.mark.parametrize(
    ("state", "is_refused"), [("alive", True), ("suspect", True), ("dead", False), ("left", False)]
)
def test_an_old_peer_prevents_a_restart_until_it_is_gone(state, is_refused, tmp_path, monkeypatch):
    node = SimpleNamespace(node_id="1", name="here", build="an earlier build")
    peer = {"node_id": "2", "name": "old", "role": "node", "state": state, "release": "0.8.0"}
    monkeypatch.setattr(background, "serving_node", lambda _saved: node)
    monkeypatch.setattr(http_client, "get", lambda _node, _path: [peer])
    with pytest.raises(MeshError, match="here was not restarted") if is_refused else nullcontext():
        background.refuse_old_peers(SavedMesh(tmp_path))
