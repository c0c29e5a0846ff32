"""A cluster, its vendor and its users. It records what they did and were told, for the checker."""

import base64
import hashlib
import json
import math
import os
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path

from meshnode.core.host.node_client import read_json, request
from meshnode.errors import MeshError, NoLeader, OutcomeUnknown, Unreachable
from meshnode.jobs.parts import KIND as JOB
from meshnode.optimization.history import KIND as OPTIMIZATION
from meshnode.testing import Cluster
from tests.acceptance.runs.network import CLIENT, USERS, NetworkCluster
from tests.acceptance.runs.project import script
from tests.acceptance.runs.vendor import Vendor
from tests.support.clock_history import ClockHistory
from tests.support.internals import http_target, node_behind, run_on

PROJECT = Path(script.__file__).parent
SWEEP_TOPICS = ["1", "2"]
HTTP_TIMEOUT_S = 60.0
AMPLE_CENTS = 1000
STALL_S = 1.0
HTTP_FIELDS = {"map": None, "optimization": "optimize", "selection": "select"}  # other kinds are submitted by a client


@dataclass(frozen=True)
class Workload:
    """A way to start work. kind: "job", "sweep", or a kind of detached run. work, code: the script's arguments."""

    kind: str
    work: str
    code: str = "deployed"

    def __str__(self):
        is_plain = self.work in (self.kind, "requests") and not self.has_children
        return self.kind if is_plain else f"{self.kind}-{self.work}-{self.code}"

    @property
    def has_children(self):
        return self.code in ("detached", "job", "sweep")

    @property
    def is_script(self):
        return self.kind in ("job", "sweep")


PLAIN_JOB = Workload("job", "requests")
EVALUATION = Workload("evaluation", "evaluation")


def workloads_of(kinds):
    """Return the workloads for the registered kinds. One that the script does not know runs with its defaults."""
    further = [kind for kind in kinds if kind not in (*script.OPTIONS, JOB, OPTIMIZATION)]
    return [
        PLAIN_JOB,
        Workload("sweep", "requests"),
        Workload("job", "requests", "job"),
        Workload("job", "requests", "sweep"),
        Workload("job", "evaluation", "shipped"),
        Workload("job", "evaluation", "detached"),
        *(Workload(kind, work) for work in script.OPTIONS for kind in (work, "job")),
        *(Workload(kind, kind) for kind in further),
    ]


@dataclass(eq=False)
class Run:
    """What a user knows of a run.

    budgets: each (time, cents) that was requested. tried: actions that may have taken effect.
    acknowledged: the time of each one that did. reuses: the finished run whose responses it starts with.
    is_flagged: the vendor has rejected some of its rows. had_finished: it was seen to be done.
    """

    name: str
    workload: Workload
    budgets: list
    reuses: Run | None = None
    id: str | None = None
    submitted_at: float = field(default_factory=time.monotonic)
    tried: set = field(default_factory=set)
    acknowledged: dict = field(default_factory=dict)
    is_flagged: bool = False
    had_finished: bool = False

    @property
    def payer(self):
        """The first word of its prompts."""
        return self.reuses.payer if self.reuses else self.name

    @property
    def route(self):
        return f"/{'sweeps' if self.workload.kind == 'sweep' else 'detached-runs'}/{self.id}"


@dataclass
class Fault:
    """A period in which something was broken, or a run was being stopped. run, node: the only one that it affects.

    bystanders: the runs that are known not to involve that node.
    """

    kind: str
    at: float
    until: float = math.inf
    run: Run | None = None
    node: str | None = None
    bystanders: set = field(default_factory=set)


class World:
    """pushes: the version of each push, or None if unacknowledged. writes: each acknowledged (version, value).

    stalls: the times at which a node was unresponsive, if only because the machine was busy.
    All times are monotonic. `clocks` converts those of the nodes' logs.
    """

    def __init__(self, cluster, vendor, network=None):
        self.cluster, self.vendor, self.network = cluster, vendor, network
        self.runs, self.faults, self.pushes, self.writes, self.stalls = [], [], [], [], []
        self.changed_at = []  # when each push or write had ended, which may change a program's results
        self.clocks = ClockHistory()
        self._naming = threading.Lock()
        with network.inside(CLIENT) if network else nullcontext():
            self._client = cluster.connect(log_level="error", bind=self.address(CLIENT))
        self._detached = node_behind(self._client).detached
        self.workloads = workloads_of(self._detached.kinds)
        self.post(cluster.names[0], "/variables/x", {"op": "register", "kind": "int", "value": "0"})

    def address(self, member):
        return self.network.address(member) if self.network else "127.0.0.1"

    def note(self, *words):
        """Print a line of the history, with the clocks of the bill and of the nodes' logs."""
        print(f"{time.monotonic():.1f} {datetime.now(UTC):%T}", " ".join(map(str, words))[:300], flush=True)

    @contextmanager
    def fault(self, kind, node=None, *details):
        bystanders = self._jobs_away_from(node)
        self.faults.append(fault := Fault(kind, time.monotonic(), node=node, bystanders=bystanders))
        self.note("fault:", kind, node or "", *details)
        yield fault
        fault.until = time.monotonic()
        self.note("healed:", kind, node or "", *details)

    def _jobs_away_from(self, troubled):
        """Return the jobs that send their own requests, and are running on another node."""
        statuses = troubled and self.statuses(next(one for one in self.cluster.names if one != troubled))
        return {
            run
            for run, members in (statuses or {}).items()
            if run.workload == PLAIN_JOB and any(one["progress"] and one["owner"] != troubled for one in members)
        }

    def record_stalls(self, node, stop):
        while not stop.wait(STALL_S):
            self.stalls.append(stall := Fault("stall", time.monotonic(), node=node))
            with suppress(MeshError, OSError):
                self.read(node, "/healthz")
            stall.until = time.monotonic()
            if stall.until - stall.at < STALL_S:
                self.stalls.remove(stall)

    def read(self, node, path):
        """Return the body of a GET. Raises the node's error."""
        with request(http_target(self.cluster, node), "GET", path, timeout_s=HTTP_TIMEOUT_S) as response:
            return response.read() if response.status == 200 else read_json(response)

    def post(self, node, path, body, rest=b""):
        """Return the response to a JSON line and further bytes, or None if the outcome is unknown or was a failure."""
        try:
            target, content = http_target(self.cluster, node), json.dumps(body).encode() + b"\n" + rest
            with request(target, "POST", path, content, timeout_s=HTTP_TIMEOUT_S) as response:
                reply = read_json(response)
        except MeshError as error:
            self.note(node, "POST", path, "failed:", error.code, error)
            return None
        self.note(node, "POST", path, body.get("name", ""))
        return reply

    def restart_all(self):
        with self.fault("kill all"):
            for node in self.cluster.names:
                self.cluster.kill(node)
            for node in self.cluster.names:
                self.cluster.restart(node)

    def next_name(self, workload):
        return f"{workload}-{len(self.runs)}"

    def submit(self, node, workload, budget_cents=None, reuses=None, is_flagged=False):
        budgets = [] if budget_cents is None else [(0.0, budget_cents)]
        with self._naming:
            self.runs.append(run := Run(self.next_name(workload), workload, budgets, reuses, is_flagged=is_flagged))
        if is_flagged:
            self.vendor.flagged.add(run.payer)
        options = {"name": run.name, "budget_usd": budget_cents and budget_cents / 100}
        if workload.is_script or workload.kind in HTTP_FIELDS:
            path, more, rest = (_script_submission if workload.is_script else _detached_submission)(run)
            run.id = (self.post(node, path, options | more, rest) or {}).get("run")
        else:
            options["task_timeout_s"] = script.TASK_TIMEOUT_S
            run.id = self._submit_by_kind(workload.kind, script.examples(run.payer), options)
        if run.id:
            run.acknowledged["submit"] = time.monotonic()
        return run

    def _submit_by_kind(self, kind, examples, options):
        try:
            handle = run_on(self._client, self._detached.submit(kind, "qa", examples, options))
        except MeshError as error:
            self.note("a client's submission of", options["name"], "failed:", error.code, error)
            return None
        self.note("a client submits", options["name"])
        return handle.id

    def control(self, node, run, action, budget_cents=None):
        """Cancel, pause, resume or delete a run, and return whether that was acknowledged."""
        run.tried.add(action)
        self.faults.append(stop := Fault(action, time.monotonic(), run=run))
        if budget_cents:
            run.budgets.append((time.monotonic(), budget_cents))
        reply = self.post(node, f"{run.route}/{action}", {"budget_usd": budget_cents / 100} if budget_cents else {})
        stop.until = time.monotonic()
        if reply is not None:
            run.acknowledged.setdefault(action, stop.until)
        return reply is not None

    def retry(self, node, run):
        """If a flagged run is done, let the vendor accept its rows, and retry them. Return whether it was done."""
        if [one["status"] for one in (self.statuses(node) or {}).get(run, [])] != ["done"]:
            return False
        run.had_finished = True
        self.vendor.flagged.discard(run.payer)
        self.post(node, f"{run.route}/resume", {"retry_failed": True})
        return True

    def push(self, node):
        """Deploy a new version of the app, which behaves the same."""
        source = (PROJECT / "app.py").read_bytes() + f"# version {len(self.pushes)}\n".encode()
        reply = self.post(node, "/app/push", {"files": [{"path": "app.py", "data": _base64(source)}]})
        self.changed_at.append(time.monotonic())
        versions = {one.get("version") for one in (reply or {}).get("started", [])}
        self.pushes.append(
            versions.pop() if len(versions) == 1 else None
        )  # it may have failed, or have an unknown outcome

    def write(self, node, value):
        if reply := self.post(node, "/variables/x", {"op": "set", "value": str(value)}):
            self.writes.append((reply["version"], value))
        self.changed_at.append(time.monotonic())

    def statuses(self, node):
        """Return the statuses of each run's members, or None if the node cannot tell now."""
        try:
            listed = self.cluster.get(node, "/detached-runs")
        except NoLeader, OutcomeUnknown, Unreachable:
            return None
        return {run: [one for one in reversed(listed) if one["name"] == run.name] for run in self.runs}


@contextmanager
def running_world(latency_s=0.0, network=None, **settings):
    """Start three nodes with enough slots for all workloads, so that a held request blocks only its own run."""
    make_cluster, stop = partial(NetworkCluster, network) if network else Cluster, threading.Event()
    with Vendor(latency_s, network.address(USERS) if network else "127.0.0.1") as vendor:
        settings = {"models": vendor.models, "worker_threads": 128, "job_slots": 8, "gossip_profile": "lan", **settings}
        with make_cluster(3, app="app:app", folder=PROJECT, **settings) as cluster:
            world = World(cluster, vendor, network)
            for node in cluster.names:
                threading.Thread(target=world.record_stalls, args=(node, stop), daemon=True).start()
            threading.Thread(target=world.clocks.record_until, args=(stop,), daemon=True).start()
            try:
                yield world
            finally:
                stop.set()


@cache
def outcome_alone(work, *arguments):
    """Return the outcome of the script without a mesh, and against a vendor of its own."""
    with Vendor() as vendor, tempfile.TemporaryDirectory() as folder:
        variables = {
            "OPENAI_BASE_URL": vendor.url,
            "OPENAI_API_KEY": "none",
            "MESHNODE_MODELS": json.dumps(vendor.models),
        }
        command = [sys.executable, script.__file__, work, "alone", *(arguments if work == "requests" else ["shipped"])]
        subprocess.run(command, cwd=folder, env=os.environ | variables, check=True, capture_output=True)
        return json.loads(Path(folder, "result.json").read_text())


def _script_submission(run):
    workload, files = run.workload, {name: (PROJECT / name).read_bytes() for name in ("app.py", "script.py")}
    is_plain = workload.work == "requests" and not workload.has_children
    last = "{topic}" if workload.kind == "sweep" else "0" if is_plain else workload.code
    manifest = [[name, len(content), _base64(hashlib.sha256(content).digest())] for name, content in files.items()]
    options = {
        "command": ["script.py", workload.work, run.payer, last],
        "project": {"files": manifest},
        "each": {"topic": SWEEP_TOPICS} if workload.kind == "sweep" else {},
        "reuse": run.reuses and run.reuses.id,
    }
    return f"/{workload.kind}s", options, b"".join(files.values())


def _detached_submission(run):
    own = dict(script.OPTIONS[run.workload.work])
    options = {"program": "qa", "metric": own.pop("metric"), "task_timeout_s": script.TASK_TIMEOUT_S}
    if key := HTTP_FIELDS[run.workload.kind]:
        options[key] = own
    return "/detached-runs", options, "\n".join(map(json.dumps, script.examples(run.payer))).encode()


def _base64(data):
    return base64.b64encode(data).decode()
