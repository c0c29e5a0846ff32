"""A dashboard's address is rejected as a seed, unless a node also gossips there."""

from types import SimpleNamespace

import pytest

from meshnode.cli.node.startup_hints import reject_http_seeds
from meshnode.errors import ConfigError


def test_a_gossip_port_may_equal_another_nodes_http_port() -> None:
    one = SimpleNamespace(name="one", gossip="127.0.0.1:40001", http="127.0.0.1:40002")
    other = SimpleNamespace(name="other", gossip="127.0.0.1:40003", http=one.gossip)
    reject_http_seeds([one.gossip], [one, other])
    with pytest.raises(ConfigError, match="one's dashboard"):
        reject_http_seeds([one.http], [one, other])
