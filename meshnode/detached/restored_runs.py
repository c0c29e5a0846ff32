"""Gives a restored run the work that it has done since the backup, so that this is not repeated.

The record of a restored run may list outdated copies. Each claim therefore compares all reachable copies first, and a
node keeps a copy that is not listed until it has compared that with a listed one.

The restore also stores which nodes may have other copies (`AwaitedHosts`). Until they respond, an unfinished run is
paused and gets no second copy, because either would replace their result. A user who resumes it ends that wait.
A run that has ended keeps the list, so that a resume or a retry waits too.
"""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from consensus.machines.runs import ACTIVE, UNFINISHED, ClaimRun, ControlRun, Copy, ReportRun, RunRecord, SetCopies
from meshnode.core.fan_out import alive_peers
from meshnode.core.logs import get_logger
from meshnode.core.text.money import absent_node_names
from meshnode.detached.copy_states import READ_S, CopyState, read_state, read_states
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.messages import IdentifyStore, ReadCopy, WriteCopy
from meshnode.detached.pauses import AWAITING_HOSTS, is_awaiting_hosts
from meshnode.detached.status import node_name
from meshnode.detached.stored_status import AwaitedHosts, part_in, status_part
from meshnode.errors import MeshError, MeshTimeout, Unreachable
from meshnode.mesh import Mesh
from meshnode.recovery import Reason
from meshnode.storage.copies import RUN_EPOCH_GAP, Delta, fence_of

log = get_logger("meshnode.detached")

REJOIN_S = 10.0  # how long a restored node may take to find the hosts that are up
MAX_NAMED_HOSTS = 16  # a record's reason must stay small
FAILED_LATER = "it failed after the backup from which the mesh was restored"


def was_restored(record: RunRecord) -> bool:
    """Return whether a record has been through a restore, or was rebuilt from a copy."""
    return record.epoch >= RUN_EPOCH_GAP


async def defer_to_other_hosts(mesh: Mesh, record: RunRecord, writer: CopyWriter) -> bool:
    """Pass a claimed run to the holder of a later copy, or hold it while it is unknown whether there is one.

    Return False if its owner may continue and copy it.
    """
    if not _may_be_behind(record):
        return False
    own = await read_state(mesh, mesh.me.node_id, record.run_id)
    awaited = own.status.awaited
    is_running = record.status == "running"
    if awaited is None or (is_running and awaited.has_paused):
        awaited = AwaitedHosts([])
    if record.status in UNFINISHED:
        await _wait_until_alive(mesh, awaited)
    states = await read_states(mesh, _peers(mesh), record.run_id)
    later = [one for one in states.replies.values() if _replaces(record, one, own)]
    if own.outcome in ("done", "cancelled") and record.status in UNFINISHED and not record.retry_failed:
        later.append(own)  # it ended while the restored node was down
    if later:
        await _defer_to(mesh, record, own, max(later, key=lambda one: one.recency))
        return True
    for peer, error in states.errors.items():
        if isinstance(error, MeshTimeout | Unreachable):  # a new copy might overwrite a later one there
            writer.placement.avoid(peer)
    without_copy = [peer for peer, error in states.errors.items() if error.reason == Reason.NO_COPY]
    if missing := awaited.missing([*states.replies, *without_copy, own.node]):
        if is_running:
            reason = AWAITING_HOSTS + ", ".join(_names_of(mesh, missing, awaited)[:MAX_NAMED_HOSTS])
            await mesh.state.propose(ReportRun(record.run_id, record.epoch, "paused", reason))
            status = replace(own.status, awaited=replace(awaited, has_paused=True))
            await writer.write(Delta(parts=[status_part(status)]))
        return record.status in UNFINISHED
    if own.status.awaited is not None:
        await writer.write(Delta(parts=[status_part(replace(own.status, awaited=None))]))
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
    if not all(_replaces(record, own, one) for one in listed.replies.values()):
        return True
    if listed.replies and record.status not in ACTIVE:
        reachable = next(copy for copy in record.copies if copy.node in listed.replies)
        await mesh.state.propose(SetCopies(record.run_id, record.epoch, record.sequence + 1, (reachable,)))
    return False


def _names_of(mesh: Mesh, missing: list[str], awaited: AwaitedHosts) -> list[str]:
    others = [one for one in mesh.members() if one.node_id not in missing]
    live = [(one.name, one.role, one.state) for one in others if one.state == "alive"]
    absent = [(awaited.names.get(node) or node_name(mesh, node), "node", "dead") for node in missing]
    return absent_node_names([*live, *absent])


async def _wait_until_alive(mesh: Mesh, awaited: AwaitedHosts) -> None:
    clock = asyncio.get_running_loop().time
    deadline = clock() + REJOIN_S
    while clock() < deadline:
        if not awaited.missing(alive_peers(mesh)):
            return
        await asyncio.sleep(0.1)


async def _resume(mesh: Mesh, record: RunRecord) -> None:
    await mesh.state.barrier("linearizable")
    now = mesh.state.machine.runs.get(record.run_id)
    # A user may have paused it meanwhile. Its list of copies does not matter, and a returning host changes that.
    if now is not None and (now.epoch, now.status, now.reason) == (record.epoch, record.status, record.reason):
        await mesh.state.propose(ControlRun(record.run_id, "resume"))


async def _defer_to(mesh: Mesh, record: RunRecord, own: CopyState, later: CopyState) -> None:
    """List only the latest copy of a claimed run, report its outcome, and make its holder the owner."""
    run_id = record.run_id
    copy = Copy((await mesh.request(later.node, IdentifyStore(), timeout_s=READ_S)).id, later.node)
    status = replace(later.status, has_budget=later.status.has_budget or own.status.has_budget)
    if later.outcome != "done":
        status = replace(status, awaited=own.status.awaited)
    if status != later.status:
        write = WriteCopy(run_id, copy.store, fence_of(record.epoch), Delta(parts=[status_part(status)]))
        await mesh.request(later.node, write, timeout_s=READ_S)
    is_finished = later.outcome == "done" and record.status in ("paused", "failed")
    if is_finished or (later.outcome == "failed" and is_awaiting_hosts(record)):
        await _resume(mesh, record)  # only a running run can be reported as ended
        claimed = await mesh.state.propose(ClaimRun(run_id, record.epoch, record.copies[0]))
        assert isinstance(claimed, RunRecord)
        record = claimed
    await mesh.state.propose(SetCopies(run_id, record.epoch, record.sequence + 1, (copy,)))
    outcome = later.outcome
    if outcome == "cancelled":
        await mesh.state.propose(ControlRun(run_id, "cancel"))
        outcome = None
    reason = FAILED_LATER if outcome == "failed" else ""
    progress = later.progress
    report = ReportRun(run_id, record.epoch, outcome or "queued", reason, progress.done, progress.score)
    await mesh.state.propose(report)
    await mesh.state.propose(ClaimRun(run_id, record.epoch, copy))


async def collect_later_responses(mesh: Mesh, record: RunRecord, writer: CopyWriter) -> None:
    """Add the rows and lasting parts that unlisted copies have of a claimed job, if it was restored."""
    if not writer.kind.rows_outlive_epochs or not _may_be_behind(record) or record.status == "done":
        return
    unlisted = set(_peers(mesh)) - {copy.node for copy in record.copies}
    holders = await read_states(mesh, unlisted, record.run_id)
    for error in holders.errors.values():
        if isinstance(error, MeshTimeout | Unreachable):  # other errors mean that the peer has no copy
            _warn(record, error)
    for peer in holders.replies:
        try:
            await _collect_from(mesh, peer, record.run_id, writer)
        except MeshError as error:
            writer.check()
            _warn(record, error)


async def _collect_from(mesh: Mesh, peer: str, run_id: str, writer: CopyWriter) -> None:
    held = {one.index for one in await writer.store.call(lambda store: store.load_scores(run_id))}
    after: int | None = -1
    while after is not None:
        page = await mesh.request(peer, ReadCopy(run_id, "rows", after), timeout_s=READ_S)
        if rows := [one for one in page.rows if one.index not in held]:
            await writer.write(Delta(rows=rows))
        after = page.last
    for number in writer.kind.lasting_parts:
        if part_in(await writer.store.read(run_id, "parts", number - 1), number) is None:
            page = await mesh.request(peer, ReadCopy(run_id, "parts", number - 1), timeout_s=READ_S)
            if page.last != number:
                break
            await writer.write(page)


def _may_be_behind(record: RunRecord) -> bool:
    return was_restored(record) and record.status != "cancelled"


def _replaces(record: RunRecord, one: CopyState, other: CopyState) -> bool:
    can_continue = one.status.epoch <= record.epoch  # or else an earlier restore has fenced it beyond the record
    return one.supersedes(other) and (can_continue or one.outcome is not None)


def _peers(mesh: Mesh) -> list[str]:
    return [one for one in alive_peers(mesh) if one != mesh.me.node_id]


def _warn(record: RunRecord, error: MeshError) -> None:
    log.warning("cannot read the later responses of a restored job", run=record.run_id, error=str(error))
