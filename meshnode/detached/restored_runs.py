"""Gives a restored run the outcome or the responses that it got after the backup, so that its work is not repeated.

A restore lists only the backup's copy of each run. Other nodes keep their later copies until the run has two again.

The restore also stores which nodes had the other copies (`AwaitedHosts`). Until they respond, an unfinished run is
paused and gets no second copy, because either would replace their result. A user who resumes it ends that wait.
"""

from __future__ import annotations

import asyncio
from typing import Literal, NamedTuple

from msgspec.structs import replace

from consensus.machines.runs import UNFINISHED, ControlRun, Copy, ReportRun, RunRecord
from meshnode.core.fan_out import Responses, alive_peers, request_all
from meshnode.core.logs import get_logger
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.inputs import RESULT
from meshnode.detached.local_store import LocalStore
from meshnode.detached.messages import IdentifyStore, LiveProgress, ReadCopy
from meshnode.detached.pauses import AWAITING_HOSTS, is_awaiting_hosts
from meshnode.detached.status import node_name
from meshnode.detached.stored_status import STATUS_PART, AwaitedHosts, load_status, part_in, status_in, status_part
from meshnode.errors import MeshError, MeshTimeout, Unreachable
from meshnode.mesh import Mesh
from meshnode.recovery import Reason
from meshnode.storage.copies import RUN_EPOCH_GAP, Delta

log = get_logger("meshnode.detached")

READ_S = 10.0
REJOIN_S = 10.0  # how long a restored node may take to find the hosts that are up
FAILED_LATER = "it failed after the backup from which the mesh was restored"


class _LaterCopy(NamedTuple):
    """A peer's copy of a run that has ended since the backup."""

    copy: Copy
    state: Literal["done", "failed"]
    progress: LiveProgress


async def defer_to_other_hosts(mesh: Mesh, record: RunRecord, writer: CopyWriter) -> bool:
    """Give a claimed run the outcome that it got after the backup, or hold it while that is unknown.

    Return False if its owner may continue and copy it.
    """
    if record.status == "cancelled" or not _may_be_behind(record):
        return False
    awaited = (await load_status(writer.store, record.run_id)).awaited
    is_running = record.status == "running"
    if awaited is None or record.status not in UNFINISHED or (is_running and awaited.has_paused):
        awaited = AwaitedHosts([])
    await _wait_until_alive(mesh, awaited)
    histories = await request_all(mesh, _peers(mesh), ReadCopy(record.run_id, "history"), timeout_s=READ_S)
    if (later := await _find_later_copy(mesh, record.run_id, writer.store, histories)) is not None:
        if awaited.has_paused:  # in case that host stops again before the run is resumed
            await _save_awaited(record, writer, replace(awaited, has_paused=False))
        await _adopt(mesh, record, writer, later)
        return True
    without_copy = [peer for peer, error in histories.errors.items() if error.reason == Reason.NO_COPY]
    if missing := awaited.missing([*histories.replies, *without_copy, mesh.me.node_id]):
        if is_running:
            reason = AWAITING_HOSTS + ", ".join(node_name(mesh, node) for node in missing)
            await mesh.state.propose(ReportRun(record.run_id, record.epoch, "paused", reason))
            await _save_awaited(record, writer, replace(awaited, has_paused=True))
        return True
    if is_awaiting_hosts(record):
        await _resume(mesh, record)
        return True
    return False


async def _wait_until_alive(mesh: Mesh, awaited: AwaitedHosts) -> None:
    clock = asyncio.get_running_loop().time
    deadline = clock() + REJOIN_S
    while clock() < deadline:
        if not awaited.missing(alive_peers(mesh)):
            return
        await asyncio.sleep(0.1)


async def _save_awaited(record: RunRecord, writer: CopyWriter, awaited: AwaitedHosts) -> None:
    status = await load_status(writer.store, record.run_id)
    await writer.write(Delta(parts=[status_part(replace(status, awaited=awaited))]))


async def _resume(mesh: Mesh, record: RunRecord) -> None:
    await mesh.state.barrier("linearizable")
    if mesh.state.machine.runs.get(record.run_id) == record:  # no user has paused it meanwhile
        await mesh.state.propose(ControlRun(record.run_id, "resume"))


async def _adopt(mesh: Mesh, record: RunRecord, writer: CopyWriter, later: _LaterCopy) -> None:
    """Replace a claimed run's copy with one that has ended since the backup."""
    if is_awaiting_hosts(record) or (later.state == "done" and record.status in ("paused", "failed")):
        await _resume(mesh, record)  # only a running run can be reported as ended
        return
    await writer.defer_to(later.copy)
    reason = FAILED_LATER if later.state == "failed" else ""
    progress = later.progress
    await mesh.state.propose(ReportRun(record.run_id, record.epoch, later.state, reason, progress.done, progress.score))


async def _find_later_copy(
    mesh: Mesh, run_id: str, store: LocalStore, histories: Responses[Delta]
) -> _LaterCopy | None:
    """Return the latest copy on a peer that is done or has failed, if it supersedes the one in this store."""

    async def read_part(peer: str, number: int) -> Delta:
        return await mesh.request(peer, ReadCopy(run_id, "parts", number - 1), timeout_s=READ_S)

    own_state = (await store.call(lambda copies: copies.load_run(run_id))).state
    least_epoch = (await load_status(store, run_id)).epoch
    if own_state in ("done", "failed"):
        least_epoch += 1
    found = None
    for peer, history in histories.replies.items():
        state = None if history.run is None else history.run.state
        if state == "done":
            has_ended = part_in(await read_part(peer, RESULT), RESULT) is not None
        else:
            has_ended = state == "failed" and own_state != "done"  # nothing but a result supersedes a result
        if not has_ended:
            continue
        status = status_in(await read_part(peer, STATUS_PART))
        if status.epoch >= least_epoch:
            least_epoch = status.epoch + 1
            copy = Copy((await mesh.request(peer, IdentifyStore(), timeout_s=READ_S)).id, peer)
            found = _LaterCopy(copy, "done" if state == "done" else "failed", status.progress or LiveProgress())
    return found


async def collect_later_responses(mesh: Mesh, record: RunRecord, writer: CopyWriter) -> None:
    """Add the rows that other nodes have of a claimed job, if a restore may have left it behind them."""
    can_continue = writer.kind.rows_outlive_epochs and record.status not in ("done", "cancelled")
    if not (can_continue and _may_be_behind(record)):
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
    return record.epoch >= RUN_EPOCH_GAP and len(record.copies) == 1


def _peers(mesh: Mesh) -> list[str]:
    return [one for one in alive_peers(mesh) if one != mesh.me.node_id]


def _warn(record: RunRecord, error: MeshError) -> None:
    log.warning("cannot read the later responses of a restored job", run=record.run_id, error=str(error))
