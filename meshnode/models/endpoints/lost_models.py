"""Remembers the models whose last host is down, so that their requests wait instead of failing as unknown."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from channels.transport import ChannelName
from meshnode.core.config.vendors import vendors_for
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.atomic_files import write_atomic
from meshnode.mesh import Request

FILE = "model_hosts.json"
MAX_MODELS = 4096
REMEMBERED_S = 7 * 24 * 3600.0


class LastHost(msgspec.Struct, array_like=True, frozen=True):
    """The node that offered a model last. since: the Unix time of its loss. is_draining: it is still a member."""

    name: str
    since: float
    is_draining: bool = False


class GetLostModels(Request[dict[str, LastHost]], array_like=True, frozen=True):
    """Request for the lost models that would serve a name, from a node that may have joined after their loss."""

    command: ClassVar[str] = "mesh.models.lost"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = dict[str, LastHost]

    model: str


class LostModels:
    """hosts: by model or wildcard. names: returns live members' names by node id."""

    def __init__(self, names: Callable[[], Mapping[str, str]]) -> None:
        self._names = names
        self.hosts: dict[str, LastHost] = {}

    def add(self, model: str, host: LastHost) -> None:
        """Note that a model has lost its last endpoint."""
        self.hosts[model] = host
        if len(self.hosts) > MAX_MODELS:
            del self.hosts[next(iter(self.hosts))]

    def on_departure(self, name: str, *, is_permanent: bool) -> None:
        """Update the models that a node withdrew while it was draining."""
        for model, host in list(self.hosts.items()):
            if host.name == name and is_permanent:
                del self.hosts[model]
            elif host.name == name:
                self.hosts[model] = LastHost(name, host.since)

    def serving(self, model: str) -> dict[str, LastHost]:
        """Return the lost models that would serve a name. A node that is back without one ends its outage."""
        if not self.hosts:
            return {}
        found = {}
        wildcards = (vendor.wildcard for vendor in vendors_for(model) if vendor.serves(model, None))
        for offered in (model, *wildcards):
            if (host := self.hosts.get(offered)) is None:
                continue
            is_back = not host.is_draining and host.name in self._names().values()
            if is_back or time.time() - host.since > REMEMBERED_S:
                del self.hosts[offered]
            else:
                found[offered] = host
        return found

    def load(self, folder: Path) -> None:
        """Treat the models that the previous process knew as lost, until they are offered again."""
        with suppress(OSError, *UNDECODABLE):
            stored = msgspec.json.decode((folder / FILE).read_bytes(), type=dict[str, LastHost])
            self.hosts = {model: LastHost(host.name, host.since or time.time()) for model, host in stored.items()}

    def save(self, folder: Path, offered: Mapping[str, str]) -> None:
        """Store the lost models and the `offered` ones, each with the name of a host. A failure only loses the hint."""
        hosts = {model: LastHost(name, 0.0) for model, name in islice(offered.items(), MAX_MODELS)} | self.hosts
        with suppress(OSError):
            write_atomic(folder / FILE, msgspec.json.encode(hosts), durable=False)
