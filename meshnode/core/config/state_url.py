"""What the URL of a home for variables says.

memory:                                  this process; memory:NAME is shared by all of it that name it so
redis://USER:PASSWORD@HOST:6379/0        Redis 6.2 or newer, or Valkey; database 0. rediss:// encrypts
unix:///run/redis/redis.sock?db=0        the same by a socket
…?prefix=NAME                            what its keys begin with [meshnode]: each mesh wants its own
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, urlencode, urlsplit

from meshnode.core.text.redaction import register_secret, url_secrets
from meshnode.errors import ConfigError

PREFIX = "meshnode"
_REDIS = ("redis", "rediss", "unix")
_PREFIX = re.compile(r"[A-Za-z0-9_.:-]{1,64}", re.ASCII)
_EXAMPLE = "write redis://HOST:6379/0"


@dataclass(frozen=True)
class HomeUrl:
    """`name` is for people: no credentials. `server`: the URL without what is ours, credentials included."""

    is_redis: bool
    name: str
    server: str = field(repr=False)
    prefix: str


def read_url(url: str) -> HomeUrl:
    """The parts. Raises ConfigError, which shows nothing of what may be a secret."""
    scheme, colon, rest = str(url).partition(":")  # None is what an environment without the variable gives
    if scheme == "memory" and colon:
        return HomeUrl(False, "this process", "", rest.strip("/"))
    if scheme not in _REDIS or not colon:
        raise ConfigError(f"variables have a home at redis://, rediss://, unix:// or memory:, not there; {_EXAMPLE}")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise ConfigError(
            f"that is no address of Redis; {_EXAMPLE}, and what is special in a password as %XX"
        ) from None
    register_secret(*url_secrets(url))
    if "#" in url:
        raise ConfigError("a # ends a URL; write it as %23")
    if scheme == "unix":
        where = f"unix://{parts.path}"
        is_whole = len(parts.path) > 1
    else:
        host = f"[{parts.hostname}]" if parts.hostname and ":" in parts.hostname else parts.hostname
        where = f"{scheme}://{host}:{port or 6379}/{parts.path.strip('/') or 0}"
        is_whole = bool(host) and (not parts.path.strip("/") or parts.path.strip("/").isdecimal())
    if not is_whole:
        raise ConfigError(f"that is no address of Redis; {_EXAMPLE}, or unix:///PATH")
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    prefix = options.pop("prefix", PREFIX)
    if not _PREFIX.fullmatch(prefix):
        raise ConfigError("a prefix has at most 64 letters, digits and _ . : -")
    if scheme == "unix" and options.get("db", "0") != "0":
        where += f"?db={options['db']}"
    name = where if prefix == PREFIX else f"{where} (prefix {prefix})"
    server = url.partition("?")[0] + (f"?{urlencode(options)}" if options else "")
    return HomeUrl(True, name, server, prefix)
