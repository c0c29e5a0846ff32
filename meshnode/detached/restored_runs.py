"""Gives a restored run the outcome or the responses that it got after the backup, so that its work is not repeated.

The record of a restored run may list outdated copies. Each claim therefore compares all reachable copies first, and a
node keeps a copy that is not listed until it has compared that with a listed one.

The restore also stores which nodes had the other copies (`AwaitedHosts`). Until they respond, an unfinished run is
paused and gets no second copy, because either would replace their result. A user who resumes it ends that wait.
"""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from consensus.machines.runs import ACTIVE, UNFINISHED, ClaimRun, ControlRun, Copy, ReportRun, RunRecord, SetCopies
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.core.logs import get_logger
from meshnode.detached.copy_states import READ_S, CopyState, latest_after, read_state, read_states
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.messages import IdentifyStore, ReadCopy, WriteCopy
from meshnode.detached.pauses import AWAITING_HOSTS, is_awaiting_hosts
from meshnode.detached.status import node_name
from meshnode.detached.stored_status import AwaitedHosts, status_part
from meshnode.errors import MeshError, MeshTimeout, Unreachable
from meshnode.mesh import Mesh
from meshnode.recovery import Reason
from meshnode.storage.copies import RUN_EPOCH_GAP, Delta, fence_of

log = get_logger("meshnode.detached")

REJOIN_S = 10.0  # how long a restored node may take to find the hosts that are up
FAILED_LATER = "it failed after the backup from which the mesh was restored"


def was_restored(record: RunRecord) -> bool:
    """Return whether a record has been through a restore, or was rebuilt from a copy."""
    return record.epoch >= RUN_EPOCH_GAP


async def defer_to_other_hosts(mesh: Mesh, record: RunRecord, writer: CopyWriter) -> bool:
    """Give a claimed run the outcome that it got after the backup, or hold it while that is unknown.

    Return False if its owner may continue and copy it.
    """
    if not _may_be_behind(record):
        return False
    own = await read_state(mesh, mesh.me.node_id, record.run_id)
    awaited = own.status.awaited
    is_running = record.status == "running"
    if awaited is None or record.status not in UNFINISHED or (is_running and awaited.has_paused):
        awaited = AwaitedHosts([])
    await _wait_until_alive(mesh, awaited)
    states = await read_states(mesh, _peers(mesh), record.run_id)
    later = latest_after(own, states, must_have_ended=_continues_from_backup(record))
    if later is None and own.outcome == "done" and record.status in UNFINISHED and not record.retry_failed:
        later = own  # it finished while the restored node was down
    if later is not None:
        await _defer_to(mesh, record, own, later)
        return True
    for peer, error in states.errors.items():
        if isinstance(error, MeshTimeout | Unreachable):  # a new copy might overwrite a later one there
            writer.placement.avoid(peer)
    without_copy = [peer for peer, error in states.errors.items() if error.reason == Reason.NO_COPY]
    if missing := awaited.missing([*states.replies, *without_copy, own.node]):
        if is_running:
            reason = AWAITING_HOSTS + ", ".join(node_name(mesh, node) for node in missing)
            await mesh.state.propose(ReportRun(record.run_id, record.epoch, "paused", reason))
            status = replace(own.status, awaited=replace(awaited, has_paused=True))
            await writer.write(Delta(parts=[status_part(status)]))
        return True
    if is_awaiting_hosts(record):
        await _resume(mesh, record)
        return True
    return False


async def release_unlisted_copy(mesh: Mesh, record: RunRecord) -> bool:
    """Return whether this node may discard its copy of a run that lists two others. Raises MeshError.

    If its copy supersedes them, it lists only one. That node then claims the run to repair it, and defers to this copy.
    """
    if not _may_be_behind(record):
        return True
    own = await read_state(mesh, mesh.me.node_id, record.run_id)
    alive = alive_peers(mesh)
    listed = await read_states(mesh, [copy.node for copy in record.copies if copy.node in alive], record.run_id)
    must_have_ended = _continues_from_backup(record)
    if not all(own.supersedes(one, must_have_ended=must_have_ended) for one in listed.replies.values()):
        return True
    if listed.replies and record.status not in ACTIVE:
        reachable = next(copy for copy in record.copies if copy.node in listed.replies)
        await mesh.state.propose(SetCopies(record.run_id, record.epoch, record.sequence + 1, (reachable,)))
    return False


async def _wait_until_alive(mesh: Mesh, awaited: AwaitedHosts) -> None:
    clock = asyncio.get_running_loop().time
    deadline = clock() + REJOIN_S
    while clock() < deadline:
        if not awaited.missing(alive_peers(mesh)):
            return
        await asyncio.sleep(0.1)


async def _resume(mesh: Mesh, record: RunRecord) -> None:
    await mesh.state.barrier("linearizable")
    if mesh.state.machine.runs.get(record.run_id) == record:  # no user has paused it meanwhile
        await mesh.state.propose(ControlRun(record.run_id, "resume"))


async def _defer_to(mesh: Mesh, record: RunRecord, own: CopyState, later: CopyState) -> None:
    """List only the latest copy of a claimed run, and give the record its outcome."""
    run_id = record.run_id
    store = (await mesh.request(later.node, IdentifyStore(), timeout_s=READ_S)).id
    if own.status.has_budget and not later.status.has_budget:
        marked = Delta(parts=[status_part(replace(later.status, has_budget=True))])
        await mesh.request(later.node, WriteCopy(run_id, store, fence_of(record.epoch), marked), timeout_s=READ_S)
    if is_awaiting_hosts(record) or (later.outcome == "done" and record.status in ("paused", "failed")):
        await _resume(mesh, record)  # only a running run can be reported as ended
        claimed = await mesh.state.propose(ClaimRun(run_id, record.epoch, record.copies[0]))
        assert isinstance(claimed, RunRecord)
        record = claimed
    await mesh.state.propose(SetCopies(run_id, record.epoch, record.sequence + 1, (Copy(store, later.node),)))
    reason = FAILED_LATER if later.outcome == "failed" else ""
    progress = later.progress
    report = ReportRun(run_id, record.epoch, later.outcome or "paused", reason, progress.done, progress.score)
    await mesh.state.propose(report)


async def collect_later_responses(mesh: Mesh, record: RunRecord, writer: CopyWriter) -> None:
    """Add the rows that other nodes have of a claimed job, if a restore may have left it behind them."""
    can_continue = writer.kind.rows_outlive_epochs and record.status not in ("done", "cancelled")
    if not (can_continue and was_restored(record)):
        return
    unlisted = set(_peers(mesh)) - {copy.node for copy in record.copies}
    first_pages = await request_all(mesh, unlisted, ReadCopy(record.run_id, "rows"), timeout_s=READ_S)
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
    return was_restored(record) and record.status != "cancelled"


def _continues_from_backup(record: RunRecord) -> bool:
    return record.status in ACTIVE or is_awaiting_hosts(record)


def _peers(mesh: Mesh) -> list[str]:
    return [one for one in alive_peers(mesh) if one != mesh.me.node_id]


def _warn(record: RunRecord, error: MeshError) -> None:
    log.warning("cannot read the later responses of a restored job", run=record.run_id, error=str(error))
