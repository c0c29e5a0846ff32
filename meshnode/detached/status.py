"""Builds a detached run's status from its record, its owner's progress, its stored status and the spend records."""

from __future__ import annotations

from typing import Any

import msgspec

from consensus.machines.runs import ACTIVE, UNFINISHED, RunRecord, Status, sweep_of
from meshnode.detached.messages import LiveProgress, PollOwner
from meshnode.detached.pauses import Pause, pause_of
from meshnode.detached.run_traits import RunTraits
from meshnode.errors import MeshError, NoLeader
from meshnode.evaluation.results import Spent
from meshnode.mesh import Mesh
from meshnode.models.limits.spend_replication import unreachable_sources
from meshnode.runs.titles import shown_program

RECORD_LOST = "the mesh lost its record, as in a restore, and this copy has no result; a host that is down may have one"
POLL_S = 2.0
CATCH_UP_ATTEMPTS = 6


class RunStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of a detached run.

    Attributes:
        reason: why it is waiting, paused or failed.
        waiting_since: the Unix time since which it has waited without finishing a row.
        is_stopping: it starts no more work, but some is still in flight.
        owner: the name of the node that coordinates it.
        copies: the names of the nodes that store it.
        done: finished examples, or the trials of an optimization.
        total: all of them.
        score: of the rows so far, or of the best trial.
        failed: the number of failed rows; None if unknown.
        failures: their number by cause.
        spent_usd: the cost that servers have reported.
        unconfirmed_usd: see `Spent`. Both are None without any request.
        spend_lacks: the unreachable nodes, whose last records those two may lack.
        progress: the executor's own report; None unless it is running.
        unit: of `done` and `total`.
        warnings: all of the run's warnings so far.
        pause: the cause and the advice, while it is paused.
    """

    run: str
    name: str
    kind: str
    program: str
    metric: str
    status: Status
    reason: str
    owner: str
    epoch: int
    copies: list[str]
    created: float
    by: str
    done: int
    total: int
    score: float | None
    budget: float | None
    spent_usd: float | None
    progress: dict[str, Any] | None
    unconfirmed_usd: float | None = None
    failed: int | None = None
    failures: dict[str, int] = {}
    waiting_since: float | None = None
    is_stopping: bool = False
    spend_lacks: list[str] = []
    unit: str = ""
    warnings: list[str] = []
    pause: Pause | None = None

    def format_done(self) -> str:
        """Format the amount of finished work."""
        return f"{self.done:,} of {self.total:,} {self.unit}".rstrip()


async def catch_up(mesh: Mesh) -> bool:
    """Bring this node's records up to date. Return False in an outage, when the last known ones are still useful.

    A leader that is only slow is waited for, because it would commit a cancellation of the wrong "last" run. Raises
    NoLeader if it stays silent.
    """
    await mesh.state.freshness.wait()  # a node that has just started has no last known ones
    for attempts_left in reversed(range(CATCH_UP_ATTEMPTS)):
        try:
            await mesh.state.barrier("linearizable", POLL_S)
            break
        except NoLeader:
            if mesh.state.freshness.level != "current":  # a lost leader may be noticed only now
                return False
            if not attempts_left:
                raise
    return True


def outage_error(mesh: Mesh, run: str) -> NoLeader:
    """Return the error for a run that is not among the last known records."""
    problem = mesh.state.freshness.problem or "it had no leader a moment ago"
    return NoLeader(f"this node cannot tell whether {run!r} exists: {problem}; retry, or see `meshnode status`")


async def poll_owner(mesh: Mesh, record: RunRecord) -> LiveProgress | MeshError | None:
    """Return the owner's progress, None if it is not working on the run, or the error if it is unreachable."""
    is_alive = any(one.node_id == record.owner and one.state == "alive" for one in mesh.members())
    if record.status not in UNFINISHED and not (record.status == "cancelled" and is_alive):
        return None
    try:  # a run that was just paused or cancelled still has rows in flight
        return await mesh.request(record.owner, PollOwner(record.run_id), timeout_s=POLL_S)
    except MeshError as error:
        return error


def status_of(
    mesh: Mesh,
    record: RunRecord,
    polled: LiveProgress | MeshError | None,
    stored: LiveProgress | None,
    spent: Spent | None,
    kind: RunTraits,
    pause: Pause | None = None,
) -> RunStatus:
    """Combine the sources of a status. polled: the result of `poll_owner`. pause: the stored one."""
    spec, live = record.spec, polled if isinstance(polled, LiveProgress) else None
    known = LiveProgress(record.done, record.score)
    if live is not None and live.details is not None:
        known = live
    elif stored is not None and stored.done >= record.done:
        known = stored
    details, is_active = known.details or {}, record.status in ACTIVE
    lacks_slot = live is not None and (live.is_queued or (kind.waits_for_slot and live.details is None))
    return RunStatus(
        run=record.run_id,
        name=spec.name,
        kind=spec.kind,
        program=shown_program(spec.kind, spec.program),
        metric=spec.metric,
        status="queued" if record.status == "running" and lacks_slot else record.status,
        reason=_reason(mesh, record, polled, kind),
        owner=node_name(mesh, record.owner),
        epoch=record.epoch,
        copies=[node_name(mesh, copy.node) for copy in record.copies],
        created=spec.created_ms / 1000,
        by=spec.by,
        done=known.done,
        total=0 if sweep_of(record.run_id) else spec.total,
        score=known.score,
        budget=record.budget,
        spent_usd=known.spent_usd if spent is None else spent.usd,
        progress=None if live is None else live.details,
        unconfirmed_usd=None if spent is None else spent.unconfirmed_usd,
        spend_lacks=unreachable_sources(mesh),
        failed=details.get("failed"),
        failures=details.get("failures", {}),
        waiting_since=(live or known).waiting_since if is_active else None,
        is_stopping=live is not None and live.is_stopping,
        unit=kind.unit,
        warnings=(stored or live or known).warnings,
        pause=pause_of(record, pause),
    )


def node_name(mesh: Mesh, node: str) -> str:
    """Return a member's name, or the start of its id if it is unknown."""
    return next((one.name for one in mesh.members() if one.node_id == node), node[:8])


def _reason(mesh: Mesh, record: RunRecord, polled: LiveProgress | MeshError | None, kind: RunTraits) -> str:
    if isinstance(polled, LiveProgress) and polled.is_stopping:
        return "waiting for the work in flight to finish"
    if record.status == "failed":
        return record.reason or RECORD_LOST
    if record.status not in ACTIVE:
        return record.reason
    outage = mesh.state.freshness.outage
    if isinstance(polled, LiveProgress):
        if outage is not None and kind.waits_for_leader:
            return f"{outage}; it runs on, but its model requests, log and files may be held"
        return record.reason if polled.details is None else polled.details.get("waiting") or ""
    holders = " or ".join(node_name(mesh, copy.node) for copy in record.copies)
    waiting = f"waiting for any node with the run store that {holders} uses"
    if outage is not None:
        return f"no node can {'start it' if polled is None else 'take it over'}: {outage}"
    if polled is not None:
        return f"its coordinator is unreachable; {waiting}"
    return record.reason or f"{waiting} to start it"
