"""Finds settings that expose a node to other people, for the start-up log and `meshnode doctor`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from meshnode.core.addresses import is_loopback
from meshnode.core.config.models import settings_of
from meshnode.core.host.setup_advice import start_with
from meshnode.core.text.redaction import url_secrets
from meshnode.errors import ConfigError

if TYPE_CHECKING:
    from meshnode.core.config.node import Config


class Exposure(msgspec.Struct, frozen=True):
    """One risk and its remedy."""

    subject: str
    problem: str
    advice: str


def exposures(config: Config) -> list[Exposure]:
    """Return the risks of a node's configuration."""
    found = []
    if config.http and config.http_read == "open" and not is_loopback(config.http_bind):
        problem = f"anyone who can reach HTTP on {config.http_bind} can read stored rows, variables, settings and /tap"
        found.append(Exposure("HTTP reads", problem, start_with("--http-read token", "the node")))
    if config.insecure and (models := _models_with_keys(config)):
        others = "another Unix user on this machine" if is_loopback(config.bind) else "anyone who can reach it"
        problem = f"this node has no mesh key, so {others} can join and spend its provider key ({', '.join(models)})"
        found.append(Exposure("provider key", problem, "start every node without --insecure"))
    return found


def _models_with_keys(config: Config) -> list[str]:
    try:
        models = settings_of(config)
    except ConfigError:
        return []  # start-up and `models reload` report an invalid models file
    servers = [(name, server) for name, model in models.items() for server in model.servers()]
    return sorted({name for name, one in servers if one.key_file or one.key_env or url_secrets(one.base or "")})
