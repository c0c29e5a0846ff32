"""Tells whether the forwards that a named session has stored are those of today's models."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from meshnode.detached.repointed_models import Fingerprints, repointed
from meshnode.integrations.dspy_patches.upstream import with_server
from meshnode.integrations.dspy_provider import PREFIX
from meshnode.models.gateway_address import BASE_VARIABLE
from meshnode.models.routing.advertisements import fingerprint

GENERATION = "generation"  # the field of each execution's first stored reply: its salt and the mesh's servers
SERVERS = "servers"  # the field of a stored reply that holds `servers_of` its program's models


class MeshModels(NamedTuple):
    """The fingerprints of the mesh's models. servers: like `endpoints`, with each server of a pool too."""

    endpoints: Fingerprints
    servers: Fingerprints


def choose_salt(first: Fingerprints, replies: Iterable[Mapping[str, Any]], now: MeshModels) -> tuple[str, list[str]]:
    """Return the salt of the forwards' keys, and the mesh models that were replaced since earlier executions.

    Executions share a salt, and so their forwards, if each model that was used has a server in common.
    """
    generations = {"": dict(first)}
    used: set[str] = set()
    for reply in replies:
        used |= {model.partition("/")[2] for model in _used_models(reply)} or now.servers.keys()
        if GENERATION in reply:
            salt, servers = reply[GENERATION]
            generations[salt] = servers | generations.get(salt, {})
    changed = {salt: [one for one in repointed(then, now.servers) if one in used] for salt, then in generations.items()}
    replaced: set[str] = set()
    for salt, models in changed.items():
        if not models:
            return salt, sorted(replaced)
        replaced.update(models)
    salt = " ".join(one for model in changed[""] for one in now.endpoints.get(model, ()))  # as in earlier releases
    while salt in generations:
        salt += "+"
    return salt, sorted(replaced)


def servers_of(lms: Iterable[Any]) -> dict[str, list[str]]:
    """Return hashes of these models' base URLs, by model name. A gateway's, which varies, counts as no URL."""
    gateway = urlsplit(os.environ.get(BASE_VARIABLE, "")).netloc
    found: dict[str, set[str]] = {}
    for lm in lms:
        model = str(getattr(lm, "model", ""))
        base = with_server({**getattr(lm, "kwargs", {}), "model": model}).get("server", "")
        is_gateway = model.startswith(PREFIX) or f"//{gateway}/" in f"{base}/"
        found.setdefault(model, set()).add(fingerprint("" if is_gateway else base).hex())
    return {model: sorted(hashes) for model, hashes in found.items()}


def replaced_since(reply: Mapping[str, Any], now: Mapping[str, list[str]]) -> list[str]:
    """Return the models behind a stored reply that its program no longer has, or reaches at another URL."""
    then = reply.get(SERVERS, {}) if now else {}
    used = _used_models(reply) or then
    return [model for model in then if model in used and set(then[model]).isdisjoint(now.get(model, ()))]


def _used_models(reply: Mapping[str, Any]) -> list[str]:
    """Return the models that a forward has called. One whose responses were cached names none."""
    return [model for model, _ in reply["usage"]]
