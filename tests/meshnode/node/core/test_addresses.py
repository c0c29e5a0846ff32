"""Local and advertised addresses of a node."""

from __future__ import annotations

import pytest

from meshnode.core.config.node import Config
from meshnode.node.core.addresses import host_of, local_address, may_move


@pytest.mark.parametrize(
    ("bind", "found_at"),
    [
        ("127.0.0.1", "127.0.0.1:7705"),
        ("192.0.2.7", "192.0.2.7:7705"),
        ("0.0.0.0", "127.0.0.1:7705"),
        ("::", "[::1]:7705"),
    ],
)
def test_wildcard_bind_is_reached_over_loopback(bind: str, found_at: str) -> None:
    assert local_address(bind, 7705) == found_at


def test_a_seed_on_this_machine_does_not_affect_the_advertised_host() -> None:
    assert host_of(Config(bind="0.0.0.0", seeds=["127.0.1.1:7700"])) == host_of(Config(bind="0.0.0.0"))


@pytest.mark.parametrize("settings", [{"bind": "127.0.0.1"}, {"bind": "0.0.0.0", "advertise": "host-a"}])
def test_explicit_address_never_changes(settings: dict[str, str]) -> None:
    config = Config(**settings)
    assert not may_move(config)
