"""Compares the copies of a detached run, where a restore has left it unknown which one is the latest."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from meshnode.core.fan_out import Responses
from meshnode.detached.inputs import RESULT
from meshnode.detached.messages import LiveProgress, ReadCopy
from meshnode.detached.stored_status import StoredStatus, part_in, status_in
from meshnode.errors import MeshError
from meshnode.mesh import Mesh
from meshnode.storage.copies import STATUS_PART

READ_S = 10.0


@dataclass(frozen=True)
class CopyState:
    """How far a node's copy has got. outcome: None unless the run has ended there."""

    node: str
    outcome: Literal["done", "failed", "cancelled"] | None
    status: StoredStatus

    @property
    def progress(self) -> LiveProgress:
        """The progress that was last stored."""
        return self.status.progress or LiveProgress()

    @property
    def recency(self) -> tuple[int, bool, int]:
        """A key that is greater for a later copy."""
        return self.status.epoch, self.outcome is not None, self.progress.done

    def supersedes(self, other: CopyState) -> bool:
        """Return whether this copy is later than another. Nothing but a result supersedes a result."""
        return self.recency > other.recency and (self.outcome == "done" or other.outcome != "done")


async def read_state(mesh: Mesh, node: str, run_id: str) -> CopyState:
    """Read the state of one node's copy. Raises MeshError."""
    run = (await mesh.request(node, ReadCopy(run_id, "history"), timeout_s=READ_S)).run
    status = status_in(await mesh.request(node, ReadCopy(run_id, "parts", STATUS_PART - 1), timeout_s=READ_S))
    if status.is_canceled:
        return CopyState(node, "cancelled", status)
    if run is not None and run.state == "failed":
        return CopyState(node, "failed", status)
    if run is not None and run.state == "done":
        page = await mesh.request(node, ReadCopy(run_id, "parts", RESULT - 1), timeout_s=READ_S)
        if part_in(page, RESULT) is not None:  # its owner may have stopped before it had stored that
            return CopyState(node, "done", status)
    return CopyState(node, None, status)


async def read_states(mesh: Mesh, nodes: Iterable[str], run_id: str) -> Responses[CopyState]:
    """Read the states of several nodes' copies concurrently."""
    states: Responses[CopyState] = Responses({}, {})

    async def read(node: str) -> None:
        try:
            states.replies[node] = await read_state(mesh, node, run_id)
        except MeshError as error:
            states.errors[node] = error

    await asyncio.gather(*map(read, nodes))
    return states
