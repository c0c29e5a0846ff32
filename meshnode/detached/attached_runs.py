"""Hands over the runs that no record lists, such as attached ones, before their only host leaves the mesh.

Each is written to one other store like a copy of a detached run, but gets no record.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path

from msgspec.structs import replace

from consensus.machines.runs import Copy
from meshnode.core.logs import get_logger
from meshnode.core.text.counts import counted
from meshnode.detached.copy_writer import BACKFILL_PARTS, FIRST
from meshnode.detached.local_store import LocalStore
from meshnode.detached.messages import AbortUpload, ReadCopy, WriteCopy
from meshnode.detached.placement import RECENT_S, Placement
from meshnode.detached.transfer import write_copy
from meshnode.errors import ConfigError, MeshError, Unreachable
from meshnode.mesh import Mesh
from meshnode.storage import default_url, open_runs
from meshnode.storage.copies import Delta, fence_of
from meshnode.storage.run_liveness import run_status
from meshnode.storage.runs import MESH, NAME, Run, Runs, all_runs, load_page

log = get_logger("meshnode.detached")

MAX_NAMED = 5
_INCOMPLETE = "incomplete"  # in place of the mesh's id, so that no node serves or hands over half a run


def stored_runs(url: str, mesh_id: str | None) -> list[Run]:
    """Return the runs of a mesh that a store has, newest first. Creates no SQLite file. Blocks."""
    if url.startswith("sqlite:///") and not Path(url.removeprefix("sqlite:///")).exists():
        return []
    with closing(open_runs(url)) as store:
        return [run for run in all_runs(store) if mesh_id and run.settings.get(MESH) == mesh_id]


def describe_runs(runs: Iterable[Run]) -> str:
    """Return the number of runs, and the names or ids of the first few."""
    names = [run.settings.get(NAME) or run.run_id for run in runs]
    more = ", …" if len(names) > MAX_NAMED else ""
    return f"{counted(len(names), 'run')} ({', '.join(names[:MAX_NAMED])}{more})"


class AttachedRuns:
    """The runs without a record in this node's store. remaining: the number that it has yet to hand over."""

    def __init__(self, mesh: Mesh, store: LocalStore, placement: Placement) -> None:
        self._mesh = mesh
        self._store = store
        self._placement = placement
        self.remaining = 0

    async def hand_over(self, mesh_id: str) -> None:
        """Copy each to the steadiest node that stays. Raises Unreachable, which names the runs that only it has."""
        try:
            await self._hand_over(mesh_id)
        finally:
            self.remaining = 0

    async def _hand_over(self, mesh_id: str) -> None:
        url, me = self._store.url or default_url(create=False), self._mesh.me
        runs = await asyncio.to_thread(stored_runs, url, mesh_id)
        runs = [run for run in runs if self._mesh.state.machine.runs.get(run.run_id) is None]
        if not runs:
            return
        own, fences = Copy("", me.node_id), dict[str, int]()
        with suppress(ConfigError):  # a store of plain files has no id, and no copies
            own = Copy((await self._store.identify()).id, me.node_id)
            fences = await self._store.fences()
        if await self._is_shared(own):
            return
        runs = [run for run in runs if not _is_upload(run, fences)]
        running = [run for run in runs if run_status(run) == "running"]
        stranded = []
        with closing(await asyncio.to_thread(open_runs, url)) as source:
            for done, run in enumerate(runs):
                self.remaining = len(runs) - done
                if run not in running and not await self._place(source, run, fences.get(run.run_id), own):
                    stranded.append(run)
        if stranded:
            raise Unreachable(
                f"{me.name} has the only copy of {describe_runs(stranded)}, and no host could take them; "
                "start or add one with room, or add --force"
            )
        if running:
            raise Unreachable(f"{me.name} is still writing {describe_runs(running)}; wait or stop them, or add --force")

    async def _is_shared(self, own: Copy) -> bool:
        """Whether a node that stays uses this store too."""
        for member in self._placement.candidates():
            with suppress(MeshError):
                store = await self._placement.store_of(member, RECENT_S)
                if member.node_id != own.node and store.id == own.store and not store.is_leaving:
                    return True
        return False

    async def _place(self, source: Runs, run: Run, fence: int | None, own: Copy) -> bool:
        """Return whether another node has taken the run."""
        tried = [own]
        while (target := await self._placement.second(*tried)) is not None:
            try:
                await self._copy(source, run, fence, target)
            except MeshError as error:
                log.warning("cannot hand over a run", run=run.run_id, error=str(error))
                tried.append(target)
                with suppress(MeshError):
                    await self._mesh.request(target.node, AbortUpload(run.run_id))
            else:
                return True
        return False

    async def _copy(self, source: Runs, run: Run, fence: int | None, target: Copy) -> None:
        points = await asyncio.to_thread(source.load_history, run.run_id)
        checkpoint = await asyncio.to_thread(source.load_checkpoint, run.run_id)
        with suppress(MeshError):  # it has no copy
            there = await self._mesh.request(target.node, ReadCopy(run.run_id, "history"))
            if there.run == run or len(there.points) > len(points):  # handed over before, and perhaps resumed there
                return

        async def write(delta: Delta) -> None:
            delta = replace(delta, creates=True)  # which a node rejects once it has begun to leave too
            await write_copy(self._mesh, target.node, WriteCopy(run.run_id, target.store, fence or fence_of(0), delta))

        await write(Delta(replace(run, state="stopped", settings=run.settings | {MESH: _INCOMPLETE})))
        after: int | None = None if fence is None else FIRST  # only a fenced run has parts
        while after is not None:
            page = await self._store.read(run.run_id, "parts", after, BACKFILL_PARTS)
            await write(page)
            after = page.last
        after = FIRST
        while rows := await asyncio.to_thread(load_page, source, run.run_id, after):
            await write(Delta(rows=rows))
            after = rows[-1].index
        await write(Delta(run, points=points, checkpoints=[checkpoint] if checkpoint else []))


def _is_upload(run: Run, fences: dict[str, int]) -> bool:
    """Whether this is the submission of a detached run that has never been accepted."""
    return bool(run.settings.get("detached")) and fences.get(run.run_id) == fence_of(0)
