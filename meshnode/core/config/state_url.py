"""Parses the URL of a state backend.

memory:                              in-process; all users of memory:NAME in a process share it
redis://USER:PASSWORD@HOST:6379/0    Redis 6.2 or newer, or Valkey, database 0; rediss:// uses TLS
unix:///run/redis/redis.sock?db=0    the same over a Unix socket
…?prefix=NAME                        the key prefix [meshnode]; each mesh needs its own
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
class StateBackendUrl:
    """A parsed URL. `name` is safe to display. `server` includes credentials but not meshnode's own options."""

    is_redis: bool
    name: str
    server: str = field(repr=False)
    prefix: str


def read_url(url: str) -> StateBackendUrl:
    """Parse a backend URL. Raises ConfigError, whose message never includes credentials."""
    scheme, colon, rest = str(url).partition(":")  # callers may pass None from an unset environment variable
    if scheme == "memory" and colon:
        return StateBackendUrl(False, "this process", "", rest.strip("/"))
    if scheme not in _REDIS or not colon:
        raise ConfigError(f"a state backend URL must start with redis://, rediss://, unix:// or memory:; {_EXAMPLE}")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise ConfigError(
            f"invalid Redis URL; {_EXAMPLE}, and encode special characters in a password as %XX"
        ) from None
    register_secret(*url_secrets(url))
    if "#" in url:
        raise ConfigError("the URL contains a #, which would end it; write it as %23")
    if scheme == "unix":
        where = f"unix://{parts.path}"
        is_complete = len(parts.path) > 1
    else:
        host = f"[{parts.hostname}]" if parts.hostname and ":" in parts.hostname else parts.hostname
        where = f"{scheme}://{host}:{port or 6379}/{parts.path.strip('/') or 0}"
        is_complete = bool(host) and (not parts.path.strip("/") or parts.path.strip("/").isdecimal())
    if not is_complete:
        raise ConfigError(f"invalid Redis URL; {_EXAMPLE}, or unix:///PATH")
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    prefix = options.pop("prefix", PREFIX)
    if not _PREFIX.fullmatch(prefix):
        raise ConfigError("a prefix may have at most 64 letters, digits and _ . : -")
    if scheme == "unix" and options.get("db", "0") != "0":
        where += f"?db={options['db']}"
    name = where if prefix == PREFIX else f"{where} (prefix {prefix})"
    server = url.partition("?")[0] + (f"?{urlencode(options)}" if options else "")
    return StateBackendUrl(True, name, server, prefix)
