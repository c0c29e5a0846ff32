from __future__ import annotations

import pytest

from meshnode import ConfigError
from meshnode.core.config.state_url import read_url


@pytest.mark.parametrize(
    ("url", "name", "server"),
    [
        ("redis://host", "redis://host:6379/0", "redis://host"),
        ("rediss://u:p%40ss@host:1/2", "rediss://host:1/2", "rediss://u:p%40ss@host:1/2"),
        ("redis://[::1]:7/0?prefix=blue&ssl=no", "redis://[::1]:7/0 (prefix blue)", "redis://[::1]:7/0?ssl=no"),
        ("unix:///run/r.sock?db=3&password=x", "unix:///run/r.sock?db=3", "unix:///run/r.sock?db=3&password=x"),
    ],
)
def test_the_display_name_omits_credentials(url: str, name: str, server: str) -> None:
    backend = read_url(url)
    assert (backend.name, backend.server) == (name, server)
    assert server not in repr(backend) or server == name.removesuffix(":6379/0")


@pytest.mark.parametrize(
    "url",
    [
        None,
        "",
        "redis",
        "http://host",
        "redis://",
        "redis://host:x",
        "redis://host/0?prefix=a b",
        "unix://",
        "redis://h/a",
    ],
)
def test_an_invalid_url_is_rejected_with_an_example(url: str) -> None:
    with pytest.raises(ConfigError, match=r"write redis://|a prefix may have"):
        read_url(url)


@pytest.mark.parametrize("option", ["prefx=blue", "socket_connect_timeout=soon"])
def test_a_misspelt_option_is_named_before_anything_connects(option: str) -> None:
    from meshnode.integrations.redis_log import RedisLog

    with pytest.raises(ConfigError, match=f"'{option.partition('=')[0]}' in the URL"):
        RedisLog(read_url(f"redis://:secret@127.0.0.1:1/0?{option}"))
