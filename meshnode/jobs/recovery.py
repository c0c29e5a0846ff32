"""Stores the files that an interrupted attempt has left on this host."""

from __future__ import annotations

import asyncio
from functools import partial

from consensus.machines.runs import ACTIVE, RunRecords
from meshnode.core.logs import get_logger
from meshnode.detached.api import DetachedRuns
from meshnode.detached.copy_writer import CopyWriter
from meshnode.errors import MeshError
from meshnode.jobs.changes import Scanner
from meshnode.jobs.reader import JobReader
from meshnode.jobs.result_parts import ResultParts
from meshnode.jobs.results import AttemptResults
from meshnode.jobs.unstored import UnstoredFolders
from meshnode.jobs.workspace import Workspace
from meshnode.mesh import Mesh

log = get_logger("meshnode.jobs")

POLL_S = 0.2
SWEEP_S = 2.0


async def recover_files(folders: UnstoredFolders, run_id: str, writer: CopyWriter) -> None:
    """Store the last changes of a job's latest attempt, if its workspace is here. Raises StorageError."""
    while not await asyncio.to_thread(folders.collect, run_id):  # noqa: ASYNC110 - its script is still saving
        await asyncio.sleep(POLL_S)
    job = JobReader.in_store(writer.store, run_id)
    attempt = (await job.state()).attempts
    workspace = Workspace(folders.link(run_id, attempt))
    if not workspace.attempt:
        return
    await (stored := ResultParts(writer, run_id)).load(attempt)
    for report in [one for one in stored.listed.unstored if one.attempt == attempt and not one.is_final]:
        scanner = Scanner(workspace.root, await job.project())
        await AttemptResults(stored, scanner, report, partial(log.info, run=run_id)).finish(workspace, folders)


async def maintain_folders(folders: UnstoredFolders, mesh: Mesh, detached: DetachedRuns) -> None:
    """Recover the files of inactive jobs that have a copy here, and remove those of deleted jobs, until cancelled."""
    tried: set[str] = set()
    deleted: set[str] = set()
    seen = None
    while True:
        await asyncio.to_thread(folders.collect)
        records = mesh.state.machine.runs if mesh.state.freshness.is_synced else RunRecords()
        for run_id in await asyncio.to_thread(folders.interrupted) - tried:
            if (record := records.get(run_id)) is None or record.status in (*ACTIVE, "deleted"):
                continue
            try:
                has_copy = record.has_copy_in((await detached.store.identify()).id)
                if has_copy and await detached.ownership.amend(record, partial(recover_files, folders, run_id)):
                    tried.add(run_id)
            except MeshError as error:
                log.debug("cannot recover the files of a job", run=run_id, error=str(error))
        if seen is not records.revision:
            seen, deleted = records.revision, {one.run_id for one in records if one.status == "deleted"}
        await asyncio.to_thread(folders.delete, deleted)
        await asyncio.sleep(SWEEP_S)
