"""Detects that the mesh has a leader that this replica does not hear: it was removed while offline, or is cut off.

Raft sends nothing to a removed node, so a leaderless replica polls its peers. Safety does not depend on the result: a
detached node follows the change feed and, if removed, starts no elections. It still votes and accepts entries, so a
leader corrects any mistake.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from meshnode.core.logs import get_logger
from meshnode.errors import MeshError
from meshnode.mesh import Mesh
from meshnode.state.replication.messages import LocateLeader, RaftView
from meshnode.state.replication.replica import Replica

log = get_logger("meshnode.replication")

POLL_AFTER_S = 1.0  # time without a leader; most elections finish sooner
POLL_INTERVAL_S = 5.0
MAX_QUERIED = 8


class ReplacementDetector:
    """Polls the peers in `others()`. Calls `found(located)` if this node is detached, and `back()` if that ends."""

    def __init__(
        self,
        mesh: Mesh,
        replica: Replica,
        *,
        others: Callable[[], Iterable[str]],
        found: Callable[[RaftView], None],
        back: Callable[[], None],
    ) -> None:
        self._mesh = mesh
        self._replica = replica
        self._others = others
        self._found = found
        self._back = back
        self._wakeup = asyncio.Event()
        self.is_detached = False  # replaced, or cut off from the leader

    def changed(self) -> None:
        """Handle a possible change of leader or configuration."""
        self._wakeup.set()
        if self.is_detached and not self._is_lost:
            self._set(None)

    @property
    def is_cut_off(self) -> bool:
        """Whether this node is still a replica, but only the others hear the leader."""
        return self.is_detached and not self._replica.is_aside

    async def run(self) -> None:
        """Poll peers whenever this replica has no leader, until cancelled."""
        while True:
            self._wakeup.clear()
            if not self._is_lost:
                await self._wakeup.wait()
                continue
            await asyncio.sleep(POLL_INTERVAL_S if self.is_detached else POLL_AFTER_S)
            located = await self._query_peers() if self._is_lost else None
            if self._is_lost:
                self._set(located)
            if located is not None and self.is_detached:
                self._found(located)

    @property
    def _is_lost(self) -> bool:
        """Whether this node is a replica according to its own log, but has no leader."""
        replica = self._replica
        return replica.core.leader is None and self._mesh.me.node_id in replica.configuration.members

    def _set(self, located: RaftView | None) -> None:
        is_replaced = located is not None and self._mesh.me.node_id not in (*located.voters, *located.learners)
        if (located is not None, is_replaced) == (self.is_detached, self._replica.is_aside):
            return
        self.is_detached, self._replica.is_aside = located is not None, is_replaced
        if is_replaced:
            log.warning("this node stopped being a Raft replica while offline; it now follows the current ones")
        elif self.is_detached:
            log.warning("the leader does not reach this node; following the other replicas")
        else:
            self._back()

    async def _query_peers(self) -> RaftView | None:
        """Return the view of an up-to-date replica that has another node as its leader."""
        me, waiting, queried = self._mesh.me.node_id, list(self._others()), set[str]()
        while waiting and len(queried) < MAX_QUERIED:
            source = waiting.pop(0)
            if source in queried:
                continue
            queried.add(source)
            try:
                located = await self._mesh.request(source, LocateLeader(), timeout_s=1.0)
            except MeshError:
                continue
            replicas = {*located.voters, *located.learners} - {me}
            if source not in replicas:
                waiting = [*sorted(replicas), *waiting]  # not a replica, so not authoritative
            elif located.leader not in (None, me) and located.commit_index >= self._replica.core.state.history.index:
                return located if source != located.leader or me not in (*located.voters, *located.learners) else None
        return None
