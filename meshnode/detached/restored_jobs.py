"""Gives a restored job the responses that it recorded after the backup, so that it does not pay for them again.

A restore lists only the backup's copy of each run. Other nodes keep their later copies until the run has two again.
"""

from __future__ import annotations

from consensus.machines.runs import RunRecord
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.core.logs import get_logger
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.messages import ReadCopy
from meshnode.errors import MeshError, MeshTimeout, Unreachable
from meshnode.mesh import Mesh
from meshnode.storage.copies import RUN_EPOCH_GAP, Delta

log = get_logger("meshnode.detached")

READ_S = 10.0


async def collect_later_responses(mesh: Mesh, record: RunRecord, writer: CopyWriter) -> None:
    """Add the rows that other nodes have of a claimed job, if a restore may have left it behind them."""
    can_continue = writer.kind.rows_outlive_epochs and record.status not in ("done", "cancelled")
    if not (can_continue and record.epoch >= RUN_EPOCH_GAP and len(record.copies) == 1):
        return
    peers = (one for one in alive_peers(mesh) if one != mesh.me.node_id)
    first_pages = await request_all(mesh, peers, ReadCopy(record.run_id, "rows"), timeout_s=READ_S)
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


def _warn(record: RunRecord, error: MeshError) -> None:
    log.warning("cannot read the later responses of a restored job", run=record.run_id, error=str(error))
