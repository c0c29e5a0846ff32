"""Where a node keeps shared variables and sessions: in the mesh, or in a home elsewhere that its settings name.

All nodes of a mesh must name the same one, or what is set on some is not seen on others. So each tells in gossip where
it keeps them, and one that differs from others says so in its log and in /health.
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

REACH_S = 5.0  # how long a start waits for a home that is not there
LOOK_S = 1.0


class Home:
    """`state` is where variables and sessions are; `elsewhere` the same, if that is not the mesh."""

    def __init__(self, url: str | None, mesh: Mesh, spans: Spans | None) -> None:
        self.elsewhere: LogState | None = None
        self.state: State = mesh.state
        self._mesh = mesh
        self._differing: list[str] = []
        if url is not None:
            self.state = self.elsewhere = open_home(url)
            self.elsewhere.spans = spans

    async def open(self) -> None:
        """Reach it; while it is not there, the node works without. Raises ConfigError if it can't be used."""
        if self.elsewhere is not None:
            with contextlib.suppress(NoLeader):  # it is in the log, and in /health
                await self.elsewhere.synced(REACH_S)

    async def watch(self, tell: Callable[[str], None]) -> None:
        """Tell the others where it is, and notice those that keep theirs elsewhere."""
        told = ""
        while True:
            if self.elsewhere is not None and self.elsewhere.home != told:  # reached, or begun anew
                told = self.elsewhere.home
                tell(told)
            changes = self._mesh.watch()  # a new one: what changed before is all in the members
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
                "other nodes keep shared variables elsewhere, so what is set here they do not see; "
                "start all with the same --variables",
                here=self.name,
                others=", ".join(found),
            )
        self._differing = found

    @property
    def name(self) -> str:
        """For people."""
        return "the mesh" if self.elsewhere is None else self.elsewhere.name

    def health(self) -> dict[str, Any]:
        """The component of `/health`; empty where variables are in the mesh, and so are those of all others."""
        trouble = None if self.elsewhere is None or self.elsewhere.trouble is None else str(self.elsewhere.trouble)
        if self.elsewhere is None and not self._differing:
            return {}
        if trouble is None and self._differing:
            trouble = f"not the home of {', '.join(self._differing)}; start all nodes with the same --variables"
        told = {"status": "ok" if trouble is None else "degraded", "home": self.name, "problem": trouble}
        return {"variables": {**told, "elsewhere": self._differing}}

    async def close(self) -> None:
        """Let go of it."""
        if self.elsewhere is not None:
            await self.elsewhere.close()
