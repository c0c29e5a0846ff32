"""Gives a restored run the result or the responses that it got after the backup, so that its work is not repeated.

A restore lists only the backup's copy of each run. Other nodes keep their later copies until the run has two again.
"""

from __future__ import annotations

from consensus.machines.runs import Copy, RunRecord
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.core.logs import get_logger
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.inputs import RESULT
from meshnode.detached.messages import IdentifyStore, LiveProgress, ReadCopy
from meshnode.detached.stored_status import STATUS_PART, load_status, part_in, status_in
from meshnode.errors import MeshError, MeshTimeout, Unreachable
from meshnode.mesh import Mesh
from meshnode.storage.copies import RUN_EPOCH_GAP, Delta

log = get_logger("meshnode.detached")

READ_S = 10.0


async def adopt_later_result(mesh: Mesh, record: RunRecord, writer: CopyWriter) -> LiveProgress | None:
    """List another node's copy in place of this one, if it has finished since the backup. Return its final progress."""
    if not _may_be_behind(record):
        return None
    histories = await request_all(mesh, _peers(mesh), ReadCopy(record.run_id, "history"), timeout_s=READ_S)
    finished = [peer for peer, page in histories.replies.items() if page.run is not None and page.run.state == "done"]
    if not finished:
        return None
    least_epoch = (await load_status(writer.store, record.run_id)).epoch
    if (await writer.store.call(lambda store: store.load_run(record.run_id))).state == "done":
        least_epoch += 1  # only a retry supersedes a result

    async def read_part(peer: str, number: int) -> Delta:
        return await mesh.request(peer, ReadCopy(record.run_id, "parts", number - 1), timeout_s=READ_S)

    for peer in finished:
        status = status_in(await read_part(peer, STATUS_PART))
        if status.epoch >= least_epoch and part_in(await read_part(peer, RESULT), RESULT) is not None:
            store = await mesh.request(peer, IdentifyStore(), timeout_s=READ_S)
            await writer.defer_to(Copy(store.id, peer))
            log.info("a restored run has finished since the backup", run=record.run_id)
            return status.progress or LiveProgress()
    return None


async def collect_later_responses(mesh: Mesh, record: RunRecord, writer: CopyWriter) -> None:
    """Add the rows that other nodes have of a claimed job, if a restore may have left it behind them."""
    if not (writer.kind.rows_outlive_epochs and _may_be_behind(record)):
        return
    first_pages = await request_all(mesh, _peers(mesh), ReadCopy(record.run_id, "rows"), timeout_s=READ_S)
    for error in first_pages.errors.values():
        if isinstance(error, MeshTimeout | Unreachable):  # other errors mean that the peer has no copy
            _warn(record, error)
    if not first_pages.replies:
        return
    held = {one.index for one in await writer.store.call(lambda store: store.load_scores(record.run_id))}
    for peer, first in first_pages.replies.items():
        page = first
        while page.last is not None:
            if rows := [one for one in page.rows if one.index not in held]:
                await writer.write(Delta(rows=rows))
                held.update(one.index for one in rows)
            try:
                page = await mesh.request(peer, ReadCopy(record.run_id, "rows", page.last), timeout_s=READ_S)
            except MeshError as error:
                _warn(record, error)
                break


def _may_be_behind(record: RunRecord) -> bool:
    return record.status not in ("done", "cancelled") and record.epoch >= RUN_EPOCH_GAP and len(record.copies) == 1


def _peers(mesh: Mesh) -> list[str]:
    return [one for one in alive_peers(mesh) if one != mesh.me.node_id]


def _warn(record: RunRecord, error: MeshError) -> None:
    log.warning("cannot read the later responses of a restored job", run=record.run_id, error=str(error))
