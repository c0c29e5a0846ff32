"""Prometheus exporter for `/metrics`.

The collector reads the node's existing statistics at each scrape, so metrics cost nothing in between. Metrics use base
units and low-cardinality labels, with no session, run or request ids.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from statistics import median
from typing import Any, get_args

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from consensus.machines.ledger import NANO
from consensus.machines.runs import ACTIVE, UNFINISHED
from meshnode.core.tracing import SpanRecorder
from meshnode.jobs.host import JobCounts
from meshnode.mesh import MemberState
from meshnode.models.limits.spend_records import SpendTotal
from meshnode.models.routing.advertisements import Offer
from meshnode.recovery import Category
from meshnode.server.health import full_disks, why_not_ready
from meshnode.server.node_protocol import ServedNode
from meshnode.state.replication.steadiness import is_intermittent


def exporter(node: ServedNode) -> Callable[..., bytes]:
    """A function that renders the node's metrics in the text format, with the mesh's jobs if it is given them."""
    registry, collector = CollectorRegistry(), _NodeCollector(node)
    registry.register(collector)
    ProcessCollector(registry=registry)

    def export(jobs: JobCounts | None = None) -> bytes:
        collector.jobs = jobs
        return generate_latest(registry)

    return export


class _NodeCollector(Collector):
    def __init__(self, node: ServedNode) -> None:
        self._node = node
        self.jobs: JobCounts | None = None

    def describe(self) -> Iterable[Metric]:
        """Return nothing, so that registration does not read a node that has not started."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics."""
        status = self._node.status()
        health = self._node.health()
        workers = health.get("workers") or {}
        yield from _members(self._node, workers)
        yield _disk_full(self._node)
        yield from _workers(workers)
        yield from _models((health.get("model") or {}).get("models") or ())
        own = self._node.ready.get("node_id")
        yield from _endpoints(offer for node_id, offer in self._node.models.offers() if node_id == own)
        yield from _roles(self._node.ecosystems.describe())
        yield from _decisions((health.get("controllers") or {}).get("decisions") or {})
        yield from _spending(self._node.models.spending.totals.values())
        yield _certificates((health.get("certificates") or {}).get("expires") or {})
        yield from _consensus(status)
        yield from _channels(status.get("channels") or {})
        yield from _evaluations(status.get("evaluated") or {})
        copies = health.get("copies") or self._node.detached.redundancy.health()  # a client's health omits them
        yield from _detached_runs(self._node, copies)
        yield from _jobs(self.jobs) if self.jobs else ()
        yield from _errors(status.get("errors") or {})
        yield from _spans(self._node.spans)


def _members(node: ServedNode, workers: Mapping[str, Any]) -> Iterator[Metric]:
    members = node.members()
    by_state = GaugeMetricFamily("meshnode_members", "Nodes this node knows, by state.", labels=["state"])
    servers = GaugeMetricFamily("meshnode_servers", "Members that are not intermittent, by state.", labels=["state"])
    for state in get_args(MemberState):
        in_state = [member for member in members if member.state == state]
        by_state.add_metric([state], len(in_state))
        servers.add_metric([state], sum(not is_intermittent(member) for member in in_state))
    yield from (by_state, servers)
    me = next((member for member in members if member.node_id == node.ready.get("node_id")), None)
    if me is not None:
        yield GaugeMetricFamily(
            "meshnode_intermittent", "1 if this host may sleep or end without notice.", value=is_intermittent(me)
        )
        yield GaugeMetricFamily(
            "meshnode_worker_slots",
            "Maximum concurrent tasks on this node's workers.",
            value=workers.get("slots", me.slots),
        )
        yield GaugeMetricFamily(
            "meshnode_worker_busy", "Tasks running on this node's workers.", value=workers.get("busy", me.busy)
        )
    is_ready = why_not_ready(node) is None
    yield GaugeMetricFamily("meshnode_serving", "1 if this node accepts work (see /readyz).", value=float(is_ready))


def _disk_full(node: ServedNode) -> Metric:
    return GaugeMetricFamily(
        "meshnode_disk_full",
        "1 if the data directory's disk is full, or the run store's is full or nearly full.",
        value=bool(full_disks(node.config.data_dir)),
    )


def _workers(counts: Mapping[str, Any]) -> Iterator[Metric]:
    if "restarts" not in counts:
        return  # no worker has been started
    yield CounterMetricFamily("meshnode_worker_restarts", "Worker restarts.", value=counts["restarts"])
    yield GaugeMetricFamily("meshnode_worker_waiting", "Tasks waiting for a worker.", value=counts.get("waiting", 0))
    yield CounterMetricFamily(
        "meshnode_worker_run_seconds", "Time spent in programs and metrics.", value=counts.get("run_seconds", 0.0)
    )
    tasks = CounterMetricFamily("meshnode_worker_tasks", "Finished tasks, by outcome.", labels=["status"])
    raised = counts.get("raised", 0)
    tasks.add_metric(["ok"], counts.get("done", 0) - raised)
    tasks.add_metric(["raised"], raised)
    for status in ("timed_out", "cancelled", "refused", "declined"):
        tasks.add_metric([status], counts.get(status, 0))
    tasks.add_metric(["given_up"], counts.get("tasks_given_up", 0))
    yield tasks
    # Workers in a crash loop are not restarted, so alert on this metric.
    yield GaugeMetricFamily(
        "meshnode_worker_given_up", "Workers disabled after repeated crashes.", value=len(counts["given_up"])
    )


def _models(models: Iterable[Mapping[str, Any]]) -> Iterator[Metric]:
    requests = CounterMetricFamily(
        "meshnode_lm_requests", "Model requests made by this node's programs.", labels=["model", "status"]
    )
    tokens = CounterMetricFamily(
        "meshnode_lm_tokens", "Tokens used by programs' successful model requests.", labels=["model", "kind"]
    )
    for one in models:
        requests.add_metric([one["model"], "ok"], one["answered"])
        requests.add_metric([one["model"], "failed"], one["failed"])
        tokens.add_metric([one["model"], "prompt"], one["prompt_tokens"])
        tokens.add_metric([one["model"], "completion"], one["completion_tokens"])
    yield requests
    yield tokens


def _endpoints(offers: Iterable[Offer]) -> Iterator[Metric]:
    """Yield metrics for local endpoints only, so that a sum over instances counts each request once."""
    calls = CounterMetricFamily(
        "meshnode_model_calls", "Requests to this node's model endpoints.", labels=["model", "status"]
    )
    measured = [
        GaugeMetricFamily(f"meshnode_model_{name}", text, labels=["model"])
        for name, text in (
            ("up", "0 if the endpoint's server is failing."),
            ("in_flight", "Running and queued requests at the endpoint."),
            ("places", "The endpoint's concurrency limit."),
            ("first_token_seconds", "Recent time to first token; 0 if unknown."),
            ("tokens_per_second", "Recent output rate per response; 0 if unknown."),
        )
    ]
    for one in offers:
        calls.add_metric([one.model, "ok"], one.answered)
        calls.add_metric([one.model, "failed"], one.failed)
        values = (one.state != "failing", one.in_flight, one.places, one.first_token_ms / 1000, one.tokens_s)
        for family, value in zip(measured, values, strict=True):
            family.add_metric([one.model], float(value))
    yield from (calls, *measured)


def _roles(roles: Iterable[Mapping[str, Any]]) -> Iterator[Metric]:
    """Yield metrics for this node's ecosystem roles."""
    up = GaugeMetricFamily("meshnode_role_up", "1 if the role accepts work on this node.", labels=["role"])
    calls = CounterMetricFamily("meshnode_role_calls", "Calls to the role on this node.", labels=["role", "status"])
    counted = [
        (name, CounterMetricFamily(f"meshnode_role_{metric}", text, labels=["role"]))
        for name, metric, text in (
            ("run_seconds", "run_seconds", "Time spent in a role."),
            ("restarts", "restarts", "Process restarts of the role."),
            ("skipped", "skipped", "Calls coordinated by this node that skipped the role."),
            ("usd", "cost_usd", "Cost of the role's model requests, at list prices."),
        )
    ]
    for one in roles:
        up.add_metric([one["role"]], float(one["state"] == "up"))
        calls.add_metric([one["role"], "ok"], one["calls"] - one["failed"])
        calls.add_metric([one["role"], "failed"], one["failed"])
        for name, family in counted:
            family.add_metric([one["role"]], one[name])
    yield from (up, calls, *(family for _, family in counted))


def _decisions(counts: Mapping[str, Mapping[str, int]]) -> Iterator[Metric]:
    decisions = CounterMetricFamily(
        "meshnode_controller_decisions", "Controller decisions, by kind and state.", labels=["kind", "state"]
    )
    for kind, states in counts.items():
        for state, count in states.items():
            decisions.add_metric([kind, state], count)
    yield decisions


def _spending(sums: Iterable[SpendTotal]) -> Iterator[Metric]:
    """Yield spend metrics for local endpoints since the process started."""
    money = CounterMetricFamily("meshnode_model_cost_usd", "Cost of requests to this node's models.", labels=["model"])
    unconfirmed = CounterMetricFamily(
        "meshnode_model_unconfirmed_usd", "Charges for requests whose usage never arrived.", labels=["model"]
    )
    tokens = CounterMetricFamily(
        "meshnode_model_tokens", "Tokens used by this node's models.", labels=["model", "kind"]
    )
    for one in sums:
        money.add_metric([one.name], one.reported / NANO)
        unconfirmed.add_metric([one.name], one.cut_off / NANO)
        tokens.add_metric([one.name, "prompt"], one.prompt)
        tokens.add_metric([one.name, "completion"], one.completion)
    yield from (money, unconfirmed, tokens)


def _certificates(expires: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(
        "meshnode_certificate_expiry_timestamp_seconds", "When this node's certificates expire.", labels=["kind"]
    )
    for kind, end in expires.items():
        family.add_metric([kind], end)
    return family


def _consensus(status: Mapping[str, Any]) -> Iterator[Metric]:
    if status.get("term") is None:
        return
    has_leader = GaugeMetricFamily("meshnode_raft_has_leader", "1 if this node knows the leader.")
    has_leader.add_metric([], float(status.get("leader") is not None))
    yield has_leader
    if status.get("voters"):
        yield GaugeMetricFamily("meshnode_raft_voters", "Voters, up or down.", value=len(status["voters"]))
        yield GaugeMetricFamily(
            "meshnode_raft_voters_down", "Voters that are down.", value=len(status.get("voters_down") or ())
        )
    for name, text in (
        ("term", "Raft's term."),
        ("commit_index", "Last committed entry of the log."),
        ("failure_tolerance", "Voters that may still fail before writes stop; negative without a quorum."),
    ):
        if status.get(name) is not None:
            yield GaugeMetricFamily(f"meshnode_raft_{name}", text, value=status[name])
    yield from _log(status.get("log") or {})


def _log(log: Mapping[str, Any]) -> Iterator[Metric]:
    for name, text in (
        ("leader_changes", "Leader changes seen by this node."),
        ("proposals_committed", "Committed proposals from this node."),
        ("proposals_failed", "Failed or abandoned proposals from this node."),
    ):
        if name in log:
            yield CounterMetricFamily(f"meshnode_raft_{name}", text, value=log[name])
    if (sync := log.get("sync")) is None:
        return  # no on-disk log
    yield HistogramMetricFamily(
        "meshnode_wal_fsync_duration_seconds",
        "Time the disk takes to make the log durable.",
        buckets=list(sync["buckets"].items()),
        sum_value=sync["sum_s"],
    )
    yield GaugeMetricFamily("meshnode_wal_failed", "1 after a log write has failed.", value=bool(log["failed"]))
    yield CounterMetricFamily("meshnode_wal_bytes", "Bytes written to the log.", value=log["bytes"])


def _evaluations(evaluated: Mapping[str, int]) -> Iterator[Metric]:
    if evaluated:
        examples = CounterMetricFamily("meshnode_eval_examples", "Examples evaluated for this node.", labels=["status"])
        examples.add_metric(["ok"], evaluated["examples"] - evaluated["failed"])
        examples.add_metric(["failed"], evaluated["failed"])
        yield examples


def _detached_runs(node: ServedNode, copies: Mapping[str, Any]) -> Iterator[Metric]:
    """Yield counts for the whole mesh, which all nodes agree on, and the waits of the runs that this node owns."""
    records = list(node.mesh.state.machine.runs)
    counts = GaugeMetricFamily("meshnode_detached_runs", "The mesh's detached runs, by status.", labels=["status"])
    for status in (*UNFINISHED, "done", "failed", "cancelled"):
        counts.add_metric([status], sum(record.status == status for record in records))
    yield counts
    alive = {member.node_id for member in node.members() if member.state == "alive"}
    yield GaugeMetricFamily(
        "meshnode_detached_runs_stranded",
        "Active detached runs whose coordinator is down, or which no node could start.",
        value=sum(one.status in ACTIVE and (one.owner not in alive or bool(one.reason)) for one in records),
    )
    for name, which in (("one_copy", "only one"), ("unreachable", "no"), ("no_steady_copy", "no steady,")):
        yield GaugeMetricFamily(
            f"meshnode_detached_runs_{name}", f"Detached runs with {which} reachable copy.", value=copies.get(name, 0)
        )
    waits = [one.waiting_since for one in node.detached.ownership.progress.values() if one.waiting_since is not None]
    yield GaugeMetricFamily(
        "meshnode_detached_run_wait_seconds",
        "The longest current wait, without a finished row, of a detached run that this node coordinates.",
        value=max(0.0, time.time() - min(waits)) if waits else 0.0,
    )


def _jobs(jobs: JobCounts) -> Iterator[Metric]:
    yield GaugeMetricFamily("meshnode_jobs_queued", "The mesh's jobs that wait for a slot.", value=jobs.queued)
    yield GaugeMetricFamily("meshnode_jobs_running", "The mesh's jobs that have a slot.", value=jobs.running)
    yield GaugeMetricFamily("meshnode_job_slots", "The job slots of the mesh's live hosts.", value=jobs.slots)


def _errors(errors: Mapping[str, int]) -> Iterator[Metric]:
    """Yield error counts by category, labeled with severity and remedy."""
    counted = CounterMetricFamily(
        "meshnode_errors", "Peer requests that returned an error.", labels=["category", "severity", "helps"]
    )
    for name, count in errors.items():
        category = Category(name)
        counted.add_metric([category.value, category.severity.value, category.helps.value], count)
    yield counted


def _spans(spans: SpanRecorder | None) -> Iterator[Metric]:
    if spans is not None:
        counted = CounterMetricFamily("meshnode_spans", "Operations traced or skipped by sampling.", labels=["kept"])
        counted.add_metric(["yes"], spans.counted)
        counted.add_metric(["no"], spans.skipped)
        yield counted


# Channel counters: (statistics key, metric name, help text).
_COUNTED = (
    ("sent", "sent_messages", "Messages sent to peers."),
    ("received", "received_messages", "Messages received from peers."),
    ("bytes_sent", "sent_bytes", "Bytes sent to peers."),
    ("bytes_received", "received_bytes", "Bytes received from peers."),
    ("retried", "retried_messages", "Unacknowledged messages that were retransmitted."),
    ("gaps", "gaps", "Sequence gaps in messages published by peers."),
)
_MEASURED = (
    ("queued", "queue_depth", "Messages waiting to be sent."),
    ("in_flight", "in_flight", "Outgoing requests awaiting a reply."),
    ("serving", "serving", "Incoming requests being handled."),
    ("links", "links", "Connected peers."),
)


def _channels(channels: Mapping[str, Mapping[str, Any]]) -> Iterator[Metric]:
    for families, kind in ((_COUNTED, CounterMetricFamily), (_MEASURED, GaugeMetricFamily)):
        for key, name, text in families:
            family = kind(f"meshnode_channel_{name}", text, labels=["channel"])
            for channel, counts in channels.items():
                family.add_metric([channel], counts.get(key, 0))
            yield family
    dropped = CounterMetricFamily(
        "meshnode_channel_dropped", "Messages dropped, by the rule that dropped them.", labels=["channel", "reason"]
    )
    for channel, counts in channels.items():
        for reason, count in (counts.get("dropped") or {}).items():
            dropped.add_metric([channel, reason], count)
    yield dropped
    yield _round_trips(channels)


def _round_trips(channels: Mapping[str, Mapping[str, Any]]) -> Metric:
    """Summarize RTT in two series per channel, because per-peer series would not scale."""
    family = GaugeMetricFamily(
        "meshnode_channel_rtt_seconds",
        "Round trips: the median of the typical peer, and the 99th percentile of the worst.",
        labels=["channel", "peer"],
    )
    for channel, counts in channels.items():
        measured = [peer["rtt"] for peer in (counts.get("peers") or {}).values() if peer["rtt"]["count"]]
        if measured:
            family.add_metric([channel, "typical"], median(rtt["p50_s"] for rtt in measured))
            family.add_metric([channel, "worst"], max(rtt["p99_s"] for rtt in measured))
    return family
