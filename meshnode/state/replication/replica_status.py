"""Whether a node that keeps the state, by its own log, still does: one that was replaced while it was away is told by
nobody, for those who keep the state now have nothing to say to it. So it asks.

Nothing in Raft rests on the answer. A node that takes itself for replaced follows the committed stream, as any other
does, and does not stand for election; it votes and takes entries all the same, and hears of a leader if it was wrong.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

import structlog

from meshnode.errors import MeshError
from meshnode.mesh import Mesh
from meshnode.state.replication.messages import Locate, Located
from meshnode.state.replication.replica import Replica

log = structlog.get_logger("meshnode.replication")

ASK_AFTER_S = 1.0  # without a leader: an election is mostly over sooner
ASK_AGAIN_S = 5.0
MOST_ASKED = 8


class Standing:
    """others(): whom to ask. found(located): this node was replaced; who keeps the state now. back(): it is not so."""

    def __init__(
        self,
        mesh: Mesh,
        replica: Replica,
        *,
        others: Callable[[], Iterable[str]],
        found: Callable[[Located], None],
        back: Callable[[], None],
    ) -> None:
        self._mesh = mesh
        self._replica = replica
        self._others = others
        self._found = found
        self._back = back
        self._news = asyncio.Event()
        self.is_replaced = False

    def changed(self) -> None:
        """The core's leader, or its configuration, may be another one."""
        self._news.set()
        if self.is_replaced and not self._is_lost:
            self._set(is_replaced=False)

    async def run(self) -> None:
        """Ask while there is reason to, until cancelled."""
        while True:
            self._news.clear()
            if not self._is_lost:
                await self._news.wait()
                continue
            await asyncio.sleep(ASK_AGAIN_S if self.is_replaced else ASK_AFTER_S)
            located = await self._ask() if self._is_lost else None
            if self._is_lost:
                self._set(is_replaced=located is not None)
            if located is not None and self.is_replaced:
                self._found(located)

    @property
    def _is_lost(self) -> bool:
        """Whether this node belongs to the keepers by its own log, and hears none that leads them."""
        replica = self._replica
        return replica.core.leader is None and self._mesh.me.node_id in replica.configuration.members

    def _set(self, *, is_replaced: bool) -> None:
        if is_replaced == self.is_replaced:
            return
        self.is_replaced = self._replica.is_aside = is_replaced
        if is_replaced:
            log.warning("this node was replaced while it was away; it follows those who keep the state now")
        else:
            self._back()

    async def _ask(self) -> Located | None:
        """What somebody says who keeps the state and knows a leader, if this node is not among them any more."""
        me, waiting, asked = self._mesh.me.node_id, list(self._others()), set[str]()
        while waiting and len(asked) < MOST_ASKED:
            source = waiting.pop(0)
            if source in asked:
                continue
            asked.add(source)
            try:
                located = await self._mesh.request(source, Locate(), timeout_s=1.0)
            except MeshError:
                continue
            keepers = {*located.voters, *located.learners} - {me}
            if source not in keepers:
                waiting = [*sorted(keepers), *waiting]  # it knows by hearsay only
            elif located.leader is not None and located.commit_index >= self._replica.core.state.history.index:
                return None if me in (*located.voters, *located.learners) else located
        return None
