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
from meshnode.core.tracing import SpanRecorder
from meshnode.errors import NoLeader
from meshnode.mesh import Member, Mesh, State
from meshnode.node.standalone_variables import open_backend

if TYPE_CHECKING:
    from meshnode.state.backends.log_backed_state import LogState

log = structlog.get_logger("meshnode.state_backend")

CONNECT_TIMEOUT_S = 5.0  # how long startup waits for the backend
POLL_INTERVAL_S = 1.0


class NodeStateBackend:
    """A node's state backend. `state` is the active state; `external` is also set if that is outside the mesh."""

    def __init__(self, url: str | None, mesh: Mesh, spans: SpanRecorder | None) -> None:
        self.external: LogState | None = None
        self.state: State = mesh.state
        self._mesh = mesh
        self._differing: list[str] = []
        if url is not None:
            self.state = self.external = open_backend(url)
            self.external.spans = spans

    async def open(self) -> None:
        """Connect, continuing without the backend if it is unreachable. Raises ConfigError if it is unusable."""
        if self.external is not None:
            with contextlib.suppress(NoLeader):  # it is in the log, and in /health
                await self.external.synced(CONNECT_TIMEOUT_S)

    async def watch(self, advertise: Callable[[str], None]) -> None:
        """Advertise this node's backend and detect peers that use a different one."""
        reported = ""
        while True:
            if self.external is not None and self.external.home != reported:  # connected, or the backend was reset
                reported = self.external.home
                advertise(reported)
            changes = self._mesh.watch()  # earlier changes are already reflected in the members
            self._compare(self._mesh.members())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if self.external is None else POLL_INTERVAL_S):
                    async for change in changes:
                        if self._differing or change.before != change.member.state or change.member.home != reported:
                            break
            await asyncio.sleep(POLL_INTERVAL_S)

    def _compare(self, members: list[Member]) -> None:
        mine = "" if self.external is None else self.external.home
        if self.external is not None and not mine:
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
        return "the mesh" if self.external is None else self.external.name

    def health(self) -> dict[str, Any]:
        """Return the `/health` component; empty if all nodes store variables in the mesh."""
        problem = None if self.external is None or self.external.trouble is None else str(self.external.trouble)
        if self.external is None and not self._differing:
            return {}
        if problem is None and self._differing:
            problem = (
                f"state backend differs from that of {', '.join(self._differing)}; start all nodes with the "
                "same --variables"
            )
        reported = {"status": "ok" if problem is None else "degraded", "home": self.name, "problem": problem}
        return {"variables": {**reported, "elsewhere": self._differing}}

    async def close(self) -> None:
        """Close the external backend."""
        if self.external is not None:
            await self.external.close()
