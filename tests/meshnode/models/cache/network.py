"""Cache services on a fake network in one process."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

from meshnode.errors import MeshTimeout, Unreachable
from meshnode.mesh import Caller, Member
from meshnode.models.cache import TAG
from meshnode.models.cache.service import LmCache
from meshnode.models.cache.store import Store


class Net:
    """Nodes in one process. `dead` can't be reached, `silent` never respond; gossip has noticed neither."""

    def __init__(self) -> None:
        self.members: dict[str, Member] = {}
        self.served: dict[str, dict[type, Any]] = {}
        self.dead: set[str] = set()
        self.silent: set[str] = set()
        self.asked: list[tuple[str, str]] = []

    def node(self, node_id: str, *, size: int = 10**6, timeout_s: float = 30.0, client: bool = False) -> LmCache:
        tags = {} if client else {TAG: str(size)}
        self.members[node_id] = Member(name=node_id, node_id=node_id, state="alive", address="", tags=tags)
        self.served[node_id] = {}
        return LmCache(MeshOf(self, node_id), None if client else Store(size), timeout_s=timeout_s)  # type: ignore[arg-type]  # the rest of a mesh is not used


class MeshOf:
    def __init__(self, net: Net, node_id: str) -> None:
        self._net = net
        self._node_id = node_id

    @property
    def me(self) -> Member:
        return self._net.members[self._node_id]

    def members(self) -> list[Member]:
        return list(self._net.members.values())

    def serve(self, kind: type, responder: Any) -> None:
        self._net.served[self._node_id][kind] = responder

    def request(self, peer: str, message: Any, *, timeout_s: float) -> Awaitable[Any]:
        async def respond() -> Any:
            self._net.asked.append((self._node_id, peer))
            await asyncio.sleep(0)
            if peer in self._net.dead:
                raise Unreachable(peer)
            if peer in self._net.silent:
                await asyncio.sleep(timeout_s)
                raise MeshTimeout("late")
            return self._net.served[peer][type(message)](message, Caller(self._node_id, 0.0))

        return respond()
