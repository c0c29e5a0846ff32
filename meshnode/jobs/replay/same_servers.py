"""Relates a model's name in the mesh to the URL of the server behind it, so that either replays the other's responses.

A job reaches a model by its name. A command of `meshnode exec` may reach the same server by an exported base URL.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from meshnode.core.config.vendors import VENDORS, may_be_offered, vendor_of
from meshnode.core.host.local_cluster import cluster_stand_in
from meshnode.jobs.replay.redirects import VENDOR_HOSTS
from meshnode.jobs.replay.request_keys import RequestKey
from meshnode.models.request_types import PATHS
from meshnode.models.routing.advertisements import upstream_fingerprint
from meshnode.models.service import Models

#: The recorded upstream model of a response that a local cluster's stand-in sent under a vendor's name.
STAND_IN = "the stand-in model"
_ROUTES = sorted(PATHS.values(), key=len, reverse=True)  # "completions" also ends "chat/completions"


def base_of(server: str) -> str:
    """Return the base URL of a request's server; empty for the mesh's model."""
    return next((server.removesuffix(f"/{path}") for path in _ROUTES if server.endswith(f"/{path}")), server)


def own_base(model: str, variables: Mapping[str, str]) -> str:
    """Return the base URL that variables set for a model; empty if they leave it at its vendor's."""
    base = (vendor_of(model) or VENDORS["openai"]).base(variables) or ""
    return "" if base.removeprefix("https://").partition("/")[0] in VENDOR_HOSTS else base


async def upstreams_in_mesh(models: Models, model: str) -> set[str]:
    """Return the upstream models behind a name, without waiting for one that the mesh does not offer."""
    is_offered = may_be_offered(model, {offer.model for _, offer in models.offers()})
    return await models.upstream_names(model) if is_offered else set()


async def is_served_at(models: Models, model: str, base: str) -> bool:
    """Return whether all of the mesh's endpoints for a model use a base URL. Their nodes reveal only a hash of it."""
    await upstreams_in_mesh(models, model)  # which opens a vendor's model
    spellings = {base.replace(*pair, 1) for pair in (("//localhost", "//127.0.0.1"), ("//127.0.0.1", "//localhost"))}
    expected = {upstream_fingerprint(api, one, model) for api in ("openai", "anthropic") for one in spellings}
    found = {offer.upstream for _, offer in models.offers() if offer.model == model}
    return bool(found) and found <= expected


async def is_stand_in(models: Models, model: str) -> bool:
    """Return whether a local cluster's stand-in responds for one of the mesh's models."""
    base = cluster_stand_in()
    return base is not None and await is_served_at(models, model.removeprefix("openai/"), base)


class SameServers:
    """Finds the other servers under which a request's response may be recorded.

    base_with_own_key: returns the base URL for a model that the job's own key pays for, and None for the mesh's.
    """

    def __init__(self, models: Models, base_with_own_key: Callable[[str], str | None]) -> None:
        self._models = models
        self._base_with_own_key = base_with_own_key
        self._is_same: dict[tuple[str, str], bool] = {}
        self._is_stand_in: dict[str, bool] = {}

    async def of(self, key: RequestKey, recorded: Collection[str]) -> list[str]:
        """recorded: the base URLs of recorded responses."""
        if (path := PATHS.get(key.call.form)) is None:
            return []
        if key.server:
            return [""] if "" in recorded and await self._serves(key.call.model, base_of(key.server)) else []
        return [f"{base}/{path}" for base in sorted(recorded) if base and await self._serves(key.call.model, base)]

    async def is_stand_in(self, model: str) -> bool:
        """Return whether the stand-in responds to this job's requests for a model."""
        if model not in self._is_stand_in:
            self._is_stand_in[model] = self._base_with_own_key(model) is None and await is_stand_in(self._models, model)
        return self._is_stand_in[model]

    async def _serves(self, model: str, base: str) -> bool:
        if (own := self._base_with_own_key(model)) is not None:
            return own == base
        if (model, base) not in self._is_same:
            self._is_same[model, base] = await is_served_at(self._models, model, base)
        return self._is_same[model, base]
