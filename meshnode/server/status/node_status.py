"""A node's status report. It is sent only while it is watched or requested, so an unwatched mesh has no status traffic.

The dashboard and `meshnode top` receive it once a second over the lossy telemetry channel. Counters are cumulative,
and viewers compute rates. A report is cached for `FRESH_S`.
"""

from __future__ import annotations

import resource
import time
from collections.abc import Callable
from statistics import median
from typing import Any, ClassVar

import msgspec

from meshnode.core.channel_drops import lost_messages
from meshnode.core.host.system_info import resident_bytes
from meshnode.core.live.service import Topic
from meshnode.mesh import ChannelName, Request
from meshnode.server.node_protocol import ServedNode

FRESH_S = 0.4
MAX_LINKS = 256  # the busiest links; more could not be displayed
MAX_EVALUATIONS = 16


class Traffic(msgspec.Struct, frozen=True):
    """One channel's cumulative traffic, queue depth and round-trip times in seconds.

    rtt_s, rtt_max_s: the median and maximum of the peers' latest RTTs, or None if unmeasured.
    """

    sent: int
    received: int
    bytes_sent: int
    bytes_received: int
    dropped: int
    queued: int
    in_flight: int
    rtt_s: float | None
    rtt_max_s: float | None


class Link(msgspec.Struct, frozen=True, array_like=True):
    """Traffic with one peer on one channel. rtt_s: the latest RTT, or 0.0 if unmeasured."""

    peer: str
    channel: str
    messages: int
    bytes: int
    rtt_s: float


class NodeStatusReport(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of one node. at_s: its monotonic clock, for rates. health: status by component.

    asked_by: in-flight model requests by calling node id. roles: ecosystem role status (see
    `meshnode.workers.ecosystems.role_processes`). unbuilt: build errors by program.
    """

    name: str
    node_id: str
    at_s: float
    serving: bool
    leader: str | None
    term: int | None
    commit_index: int | None
    applied_index: int | None
    voters: list[str] | None
    learners: list[str] | None
    health: dict[str, str]
    channels: dict[str, Traffic]
    links: list[Link]
    evaluations: list[dict[str, Any]]
    slots: int
    busy: int
    memory_bytes: int
    cpu_s: float
    asked_by: dict[str, int] = {}
    roles: list[dict[str, Any]] = []
    unbuilt: dict[str, str] = {}
    jobs: int = 0
    job_slots: int = 0


STATUS: Topic[NodeStatusReport] = Topic("mesh.status", NodeStatusReport, 1.0, is_sampled=True, channel="telemetry")


class GetNodeStatus(Request[NodeStatusReport], array_like=True, frozen=True):
    """Request for a node's status report."""

    command: ClassVar[str] = "mesh.observe.look"
    channel: ClassVar[ChannelName] = "telemetry"
    reply: ClassVar[Any] = NodeStatusReport


def status_reporter(node: ServedNode) -> Callable[[], NodeStatusReport]:
    """Return a function that reports the node's status, cached for FRESH_S."""
    last: NodeStatusReport | None = None

    def report() -> NodeStatusReport:
        nonlocal last
        if last is None or time.monotonic() - last.at_s > FRESH_S:
            last = _build_report(node)
        return last

    return report


def _build_report(node: ServedNode) -> NodeStatusReport:
    status = node.status()
    channels: dict[str, Any] = status.get("channels") or {}
    health, load = node.health(), node.jobs.host.load()
    workers = health.get("workers") or {}  # fresher than the gossiped load
    return NodeStatusReport(
        name=str(node.ready["name"]),
        node_id=status["node_id"],
        at_s=time.monotonic(),
        serving=node.serving,
        **{name: status.get(name) for name in ("leader", "term", "commit_index", "applied_index")},
        voters=_ids(status.get("voters")),
        learners=_ids(status.get("learners")),
        health={name: str(part.get("status")) for name, part in health.items()},
        channels={name: _traffic(counts) for name, counts in channels.items()},
        links=_links(channels),
        evaluations=node.progress()[-MAX_EVALUATIONS:],
        slots=workers.get("slots", 0),
        busy=workers.get("busy", 0),
        memory_bytes=resident_bytes(),
        cpu_s=sum(resource.getrusage(resource.RUSAGE_SELF)[:2]),
        asked_by=node.models.asked_by(),
        roles=node.ecosystems.describe(),
        unbuilt=workers.get("unbuilt", {}),
        jobs=load.jobs,
        job_slots=load.job_slots,
    )


def _ids(value: Any) -> list[str] | None:
    return None if value is None else [str(one) for one in value]


def _traffic(counts: dict[str, Any]) -> Traffic:
    trips = [last for peer in (counts.get("peers") or {}).values() if (last := _latest(peer))]
    plain = ("sent", "received", "bytes_sent", "bytes_received", "queued", "in_flight")
    return Traffic(
        **{name: counts.get(name, 0) for name in plain},
        dropped=lost_messages(counts),
        rtt_s=median(trips) if trips else None,
        rtt_max_s=max(trips) if trips else None,
    )


def _links(channels: dict[str, Any]) -> list[Link]:
    links = [
        Link(
            peer,
            name,
            counts.get("sent", 0) + counts.get("received", 0),
            counts.get("bytes_sent", 0) + counts.get("bytes_received", 0),
            _latest(counts),
        )
        for name, channel in channels.items()
        for peer, counts in (channel.get("peers") or {}).items()
        if counts.get("link") == "up"
    ]
    return sorted(links, key=lambda link: link.messages, reverse=True)[:MAX_LINKS]


def _latest(peer: dict[str, Any]) -> float:
    return float((peer.get("rtt") or {}).get("last_s") or 0.0)
