"""Selects where shared variables and sessions are stored: in the mesh or in an external backend.

All nodes must use the same backend. Each gossips its own, and reports a mismatch in its log and in /health.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import structlog

from meshnode.cluster.membership.release_info import NOT_REACHED
from meshnode.core.tracing import Spans
from meshnode.errors import NoLeader
from meshnode.mesh import Member, Mesh, State
from meshnode.node.standalone_variables import open_home

if TYPE_CHECKING:
    from meshnode.state.backends.log_backed_state import LogState

log = structlog.get_logger("meshnode.home")

REACH_S = 5.0  # how long startup waits for the backend
LOOK_S = 1.0


class Home:
    """A node's state backend. `state` is the active state; `external` is also set if that is outside the mesh."""

    def __init__(self, url: str | None, mesh: Mesh, spans: Spans | None) -> None:
        self.elsewhere: LogState | None = None
        self.state: State = mesh.state
        self._mesh = mesh
        self._differing: list[str] = []
        if url is not None:
            self.state = self.elsewhere = open_home(url)
            self.elsewhere.spans = spans

    async def open(self) -> None:
        """Connect, continuing without the backend if it is unreachable. Raises ConfigError if it is unusable."""
        if self.elsewhere is not None:
            with contextlib.suppress(NoLeader):  # it is in the log, and in /health
                await self.elsewhere.synced(REACH_S)

    async def watch(self, tell: Callable[[str], None]) -> None:
        """Advertise this node's backend and detect peers that use a different one."""
        told = ""
        while True:
            if self.elsewhere is not None and self.elsewhere.home != told:  # connected, or the backend was reset
                told = self.elsewhere.home
                tell(told)
            changes = self._mesh.watch()  # earlier changes are already reflected in the members
            self._compare(self._mesh.members())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if self.elsewhere is None else LOOK_S):
                    async for change in changes:
                        if self._differing or change.before != change.member.state or change.member.home != told:
                            break
            await asyncio.sleep(LOOK_S)

    def _compare(self, members: list[Member]) -> None:
        mine = "" if self.elsewhere is None else self.elsewhere.home
        if self.elsewhere is not None and not mine:
            return  # it was not reached yet
        known = (mine, NOT_REACHED)
        found = [one.name for one in members if one.state == "alive" and one.role == "node" and one.home not in known]
        if found and not self._differing:
            log.warning(
                "other nodes store shared variables elsewhere and will not see changes made here; "
                "start all with the same --variables",
                here=self.name,
                others=", ".join(found),
            )
        self._differing = found

    @property
    def name(self) -> str:
        """The backend's display name."""
        return "the mesh" if self.elsewhere is None else self.elsewhere.name

    def health(self) -> dict[str, Any]:
        """Return the `/health` component; empty if all nodes store variables in the mesh."""
        trouble = None if self.elsewhere is None or self.elsewhere.trouble is None else str(self.elsewhere.trouble)
        if self.elsewhere is None and not self._differing:
            return {}
        if trouble is None and self._differing:
            trouble = (
                f"state backend differs from that of {', '.join(self._differing)}; start all nodes with the "
                "same --variables"
            )
        told = {"status": "ok" if trouble is None else "degraded", "home": self.name, "problem": trouble}
        return {"variables": {**told, "elsewhere": self._differing}}

    async def close(self) -> None:
        """Close the external backend."""
        if self.elsewhere is not None:
            await self.elsewhere.close()
