"""Selects where shared variables and sessions are stored: in the mesh or in an external backend.

All nodes must use the same backend. Each gossips its own, and reports a mismatch in its log and in /health. A
client whose backend no node uses also rejects reads and writes. A node does not, so that a mesh can migrate.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from meshnode.cluster.membership.release_info import NOT_REACHED
from meshnode.core.logs import get_logger
from meshnode.core.tracing import SpanRecorder
from meshnode.errors import ConfigError, NoLeader
from meshnode.mesh import Member, Mesh, Role, State
from meshnode.node.core.standalone_variables import open_backend

if TYPE_CHECKING:
    from meshnode.state.backends.log_backed_state import LogState

log = get_logger("meshnode.state_backend")

CONNECT_TIMEOUT_S = 5.0  # how long startup waits for the backend
POLL_INTERVAL_S = 1.0


class NodeStateBackend:
    """A node's state backend. `state` is the active state; `external` is also set if that is outside the mesh."""

    def __init__(self, url: str | None, mesh: Mesh, spans: SpanRecorder | None, *, role: Role = "node") -> None:
        self.external: LogState | None = None
        self.state: State = mesh.state
        self._mesh = mesh
        self._differing: list[str] = []
        self._role = role
        self._mismatch: str | None = None
        self._unusable: str | None = None
        if url is not None:
            try:
                self.state = self.external = open_backend(url)
                self.external.spans = spans
            except ConfigError as error:
                if role == "node":
                    raise
                self._unusable = str(error)  # a client inherits the URL, and may never use a variable

    def mismatch(self) -> str | None:
        """Explain why this client cannot use the mesh's variables, if so."""
        return self._unusable or self._mismatch

    async def open(self) -> None:
        """Connect, continuing without the backend if it is unreachable. Raises ConfigError if it is unusable."""
        if self.external is not None:
            with contextlib.suppress(NoLeader):  # it is in the log, and in /health
                await self.external.synced(CONNECT_TIMEOUT_S)
        self._compare(self._mesh.members())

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
        known = (mine, NOT_REACHED) if mine else (mine,)
        nodes = [one for one in members if one.state == "alive" and one.role == "node"]
        found = [one.name for one in nodes if one.home not in known]
        if self._role == "client" and nodes:
            problem = f"the variables of {', '.join(found)} are not stored in {self.name}"
            advice = "set MESHNODE_VARIABLES_URL to the mesh's backend"
            self._mismatch = f"{problem}; {advice}" if len(found) == len(nodes) else None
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
