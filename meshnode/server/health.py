"""Readiness, and the health of consensus, storage and the models that programs use."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from meshnode.core.host import failed_writes
from meshnode.core.host.setup_advice import start_with
from meshnode.core.text.redaction import hide_in_text
from meshnode.server.node_protocol import ServedNode
from meshnode.storage.disk_space import why_full
from meshnode.usage import FAILING

_NOT_SERVING = {
    "joining": "this node is joining its mesh; see its log for progress",
    "serving": "this node has stopped serving; see its log for the cause",
    "leaving": "this node is leaving: it is finishing its tasks and accepts no new ones",
}
SLOW_SYNC_S = 2.0  # a single fsync that takes longer is reported while it lasts
SLOW_DISK_S = 0.5  # repeated ones that take longer delay every write that this node votes on


def why_not_ready(node: ServedNode) -> str | None:
    """Return why the node cannot accept work, or None if it is ready."""
    if not node.serving:
        return _NOT_SERVING[node.phase]
    for state in (node.mesh.state, node.variables.state):
        if not state.freshness.is_known:
            return hide_in_text(str(state.freshness.problem))
    health = node.health()
    if reason := (health.get("workers") or {}).get("trouble"):
        return f"no worker is running; the last one {hide_in_text(reason)}"
    waiting: str | None = (health.get("copies") or {}).get("not_ready")
    return waiting


def state_health(status: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Derive the `consensus` and `storage` components from the node's status.

    consensus is degraded while there is no leader, a voter is down, or this node has lost its log or leader link.
    The leader also lists voters that lost theirs, with the Unix time of detection. storage is failed after a log write
    error, degraded while fsyncs hang or are slow, and off without a disk; `repaired` describes log damage at startup.
    """
    log: Mapping[str, Any] = status.get("log") or {}
    has_leader, down = status.get("leader") is not None, status.get("voters_down")
    is_healthy = has_leader and not (down or status.get("leader_unreachable") or log.get("has_forgotten"))
    consensus = {
        "status": "ok" if is_healthy else "degraded",
        "leader": status.get("leader"),
        "term": status.get("term"),
    }
    if status.get("failure_tolerance") is not None:
        consensus["failure_tolerance"] = status["failure_tolerance"]
    if has_leader and down:
        consensus["problem"] = (
            f"{status['durability']}; restart {', '.join(down)}, add a server, or use `meshnode raft remove`"
        )
    if status.get("leader_unreachable"):
        consensus["problem"] = (
            "this node cannot reach the leader, so its writes depend on other nodes; check the link with "
            "`meshnode doctor`"
        )
    if log.get("has_forgotten"):
        consensus["problem"] = "this node has lost its log, and cannot vote until the leader readmits it"
    if log.get("lost_logs"):
        consensus["note"] = f"voters that had lost their logs: {', '.join(sorted(log['lost_logs']))}"
        consensus["lost_logs"] = log["lost_logs"]
    if "sync" not in log:
        return {"consensus": consensus, "storage": {"status": "off"}}
    age_s, recent_s = log.get("sync_age_s") or 0.0, log["sync"].get("recent_s", 0.0)
    is_slow = age_s > SLOW_SYNC_S or recent_s > SLOW_DISK_S
    if log.get("failed"):
        storage_status = "failed"
    elif is_slow:
        storage_status = "degraded"
    else:
        storage_status = "ok"
    storage = {
        "status": storage_status,
        "slowest_sync_s": log["sync"]["max_s"],
        "failed": log.get("failed"),
        **({"repaired": log["repaired"]} if log.get("repaired") else {}),
    }
    if is_slow:
        storage["problem"] = (
            f"the disk is slow: a sync takes {max(age_s, recent_s):.1f} s, which can delay the mesh's writes; move "
            f"--data-dir to a faster disk, or {start_with('--voter never', 'this node')}"
        )
    return {"consensus": consensus, "storage": storage}


def full_disks(data_dir: Path | None) -> list[str]:
    """Return a message if the data directory's disk is full, and one if the run store's is full or nearly full."""
    return [problem for problem in (failed_writes.full_disk(data_dir), why_full()) if problem]


def write_health(storage: Mapping[str, Any], unwritten: Mapping[str, str], data_dir: Path | None) -> dict[str, Any]:
    """The `storage` component, degraded while a write awaits its retry or the data directory or run store is full."""
    problems = [f"cannot write {subject}: {reason}" for subject, reason in sorted(unwritten.items())]
    problems[:0] = full_disks(data_dir)
    if not problems:
        return dict(storage)
    problems += filter(None, [storage.get("problem")])
    status = "failed" if storage["status"] == "failed" else "degraded"
    return {**storage, "status": status, "problem": hide_in_text("; ".join(problems)), "unwritten": sorted(unwritten)}


def model_health(models: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Derive model health passively from the requests of this node's programs.

    The status is degraded while a model fails repeatedly, and off before the first request.
    """
    redacted = [{**model, "error": hide_in_text(model["error"])} for model in models]
    failing = [model for model in redacted if model["failing"] >= FAILING]
    if failing:
        status = "degraded"
    elif redacted:
        status = "ok"
    else:
        status = "off"
    last = failing[0] if failing else next((model for model in redacted if model["error"]), None)
    return {"status": status, "last_error": last and f"{last['model']}: {last['error']}", "models": redacted}
