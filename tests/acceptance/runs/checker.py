"""The rules that every kind of run follows. They are judged by the vendor's bill, and by the script run alone."""

import json
import math
import re
import time
from collections import defaultdict
from dataclasses import dataclass, replace
from datetime import datetime

from meshnode.errors import MeshError
from tests.acceptance.runs.project import script
from tests.acceptance.runs.world import AMPLE_CENTS, SWEEP_TOPICS, outcome_alone

ACTIVE = ("queued", "running")
CANCEL_S = 8.0  # a cancel gives the rows in flight 5 s
DURABLE_S = 3.0  # a response this old has been stored, even on a busy machine
STUCK_S = 90.0
CONVERGE_S = 45.0
KILLS = ("kill", "kill all")
OUTAGES = (*KILLS, "stop", "freeze", "cut", "stall")
DETECTION_S = 20.0  # a suspicion that began in an outage may expire this much later
ROUNDING_CENTS = 0.01


@dataclass
class Report:
    """What one node says. outcomes: those of finished members, by id. spend: (reported, unconfirmed) cents.

    figures: by the id of an evaluation, its (score, rows, failed rows) according to each source, such as "rows".
    """

    statuses: dict
    outcomes: dict
    figures: dict
    spend: dict
    writes: set
    app_versions: set
    log: str


def settle(world):
    """Wait until no run is active, and return the statuses. It gives up only when nothing progresses."""
    progress, deadline = None, 0.0
    while True:
        statuses = world.statuses(world.cluster.names[0])
        members = [one for of_run in (statuses or {}).values() for one in of_run]
        active = [(one["run"], one["done"]) for one in members if one["status"] in ACTIVE or one["is_stopping"]]
        if progress != (progress := (active, len(world.vendor.bill))):
            deadline = time.monotonic() + STUCK_S
        if (statuses is not None and not active) or time.monotonic() > deadline:
            return statuses or {}
        time.sleep(1)


def check(world):
    """Return the violations as (rule, evidence), once all runs have ended. Nodes get some time to converge."""
    settle(world)
    deadline = time.monotonic() + CONVERGE_S
    while (found := violations(world, collect(world))) and time.monotonic() < deadline:
        time.sleep(3)
    return found


def collect(world):
    """Return each node's report, by name."""
    return {node: _report(world, node) for node in world.cluster.names}


def violations(world, reports):
    """Apply all rules to the nodes' reports."""
    found = [*_of_mesh(world, reports), *_of_membership(world, reports)]
    for run in world.runs:
        broken = [*_of_status(run, reports), *_of_figures(run, reports)]
        broken += [*_of_bill(world, run), *_of_spend(world, run, reports)]
        found += [(rule, f"{run.name}: {evidence}") for rule, evidence in broken]
    return found


def needless_stops(world, run, members):
    """Yield a violation for each member that has failed, or is paused without a cause."""
    billed = sum(one.cents for one in charges_of(world, run))
    faults = [one for one in world.faults if one.run is None and run.submitted_at < one.until]
    faults = [] if _is_bystander(run, faults) else faults
    # A killed or frozen node keeps the part of a budget that it had leased.
    is_spent = run.budgets and billed >= run.budgets[-1][1] * (0.5 if faults else 0.9) - 2
    has_cause = is_spent or "pause" in run.tried or len(faults) >= 3  # three interruptions pause a job
    for one in members:
        if one["status"] == "failed" or (one["status"] == "paused" and not has_cause):
            yield f"needlessly {one['status']}", f"{run.name}, after {billed} cents of {run.budgets}: {one['reason']}"


def charges_of(world, run):
    """Return a run's part of the bill. A reuse begins after the first run with its prompts has ended."""
    starts = [one.submitted_at for one in world.runs if one.payer == run.payer and one.submitted_at > run.submitted_at]
    until = min(starts, default=math.inf)
    return [one for one in world.vendor.bill if one.payer == run.payer and run.submitted_at <= one.at < until]


def _faults_of(world, run):
    """Return the faults that happened while a run was spending."""
    ends = (one.ended_at if one.ended_at < math.inf else one.at for one in charges_of(world, run))
    last_at = max(ends, default=math.inf) + DURABLE_S
    faults = (_backdated(world, one) if one.kind in KILLS else one for one in world.faults)
    return [one for one in faults if one.run in (None, run) and one.at < last_at and run.submitted_at < one.until]


def _is_bystander(run, faults):
    """Whether there were faults, but none that involved the run."""
    return bool(faults) and all(run in one.bystanders for one in faults)


def _backdated(world, kill):
    """Return a kill as the node experienced it: one that is killed as it thaws has done nothing since it froze."""
    for one in reversed(world.faults):
        if one.kind == "freeze" and kill.node in (None, one.node) and one.at < kill.at < one.until + DURABLE_S:
            kill = replace(kill, at=one.at)
    return kill


def _report(world, node):
    cluster, statuses = world.cluster, world.statuses(node) or {}
    comparable = (members for run, members in statuses.items() if run.workload.work in ("requests", *script.OPTIONS))
    finished = (one for members in comparable for one in members if one["status"] == "done")
    spend = defaultdict(lambda: (0.0, 0.0))
    for row in cluster.get(node, "/models/spent?by=run"):
        reported, unconfirmed = spend[run_id := row["run"].partition(".")[0]]
        spend[run_id] = reported + 100 * row["usd"], unconfirmed + 100 * row.get("unconfirmed_usd", 0)
    for run, members in statuses.items():
        if run.id and members and run.workload.kind == "sweep" and node == cluster.names[0]:
            table = cluster.get(node, run.route)  # which must agree with the other nodes' reports
            spend[run.id] = 100 * table["spent_usd"], 100 * table["unconfirmed_usd"]
        elif members and run.workload.has_children:
            spend[run.id] = 100 * (members[0]["spent_usd"] or 0), 100 * (members[0]["unconfirmed_usd"] or 0)
    return Report(
        statuses=statuses,
        outcomes={one["run"]: _outcome(world, node, one) for one in finished},
        figures={
            one["run"]: _figures(world, node, one)
            for members in statuses.values()
            for one in members
            if one["kind"] == "evaluation" and one["status"] not in ACTIVE
        },
        spend=spend,
        writes={(one["version"], one["value"]) for one in cluster.get(node, "/variables/x/history")},
        app_versions={one["version"] for one in cluster.get(node, "/app")},
        log=cluster.logs(node),
    )


def _outcome(world, node, status):
    try:
        if status["kind"] == "job":
            return json.loads(world.read(node, f"/jobs/{status['run']}/files/result.json"))
        lines = list(map(json.loads, world.read(node, f"/detached-runs/{status['run']}/result").splitlines()))
    except MeshError as error:
        return str(error)
    if (result := lines[-1].get("result")) is None:
        return lines[-1]
    answers = [one["row"].get("error") or one["row"]["prediction"]["answer"] for one in lines if "row" in one]
    score = result["score"] if "score" in result else 100 * result["scores"][0]
    return {"score": score, "answers": answers} if answers else {"score": score}


def _figures(world, node, status):
    try:
        shown, rows = (world.cluster.get(node, f"/data/runs/{status['run']}{part}") for part in ("", "/scores"))
        detailed = world.cluster.get(node, f"/detached-runs/{status['run']}")  # the list omits older runs' failures
    except MeshError as error:
        return {"rows": None, "error": str(error)}
    count = len(rows["index"])
    figures = {
        "rows": (round(100 * sum(rows["score"]) / max(1, count), 2), count, len(rows["failed"])),
        "summary": (shown["score"], shown["done"], shown["failed"]),
    }
    if status["status"] == "done":  # otherwise it is the last report of an owner, which may have died
        figures["status"] = detailed["score"], detailed["done"], detailed["failed"]
    return figures


def _of_figures(run, reports):
    for node, report in reports.items():
        if len(set((figures := report.figures.get(run.id, {})).values())) > 1:
            yield "summary differs from rows", f"{node}: {figures}"


def _of_mesh(world, reports):
    for node, report in reports.items():
        if lost := set(world.writes) - report.writes:
            yield "lost write", f"{node}: {sorted(lost)}"
        if world.pushes and world.pushes[-1] and report.app_versions != {world.pushes[-1]}:
            yield "lost push", f"{node}: {report.app_versions} instead of {world.pushes[-1]}"
        if crash := re.search(r"^.*(Traceback|\"exception\"|Assertion failed)", report.log, re.MULTILINE):
            yield "traceback", report.log[crash.start() :][:2000]


def _of_membership(world, reports):
    """A node that stayed up and connected is never declared dead by another such node."""
    outages = [one for one in (*world.faults, *world.stalls) if one.kind in OUTAGES]
    for node, report in reports.items():
        for line in re.findall(r"\{.* died, or can't be reached.*", report.log):
            entry = json.loads(line)
            at = world.clocks.to_monotonic(datetime.fromisoformat(entry["timestamp"]).timestamp())
            troubled = {one.node for one in outages if one.at < at < one.until + DETECTION_S}
            if not troubled & {None, node} and set(re.findall(r"node-\d+", entry["event"])) - troubled:
                yield "bystander declared dead", f"{node}: {line}"


def _of_status(run, reports):
    views = {tuple((one["run"], one["status"]) for one in each.statuses.get(run, [])) for each in reports.values()}
    if len(views) > 1:
        yield "nodes disagree", views
    members = next(iter(reports.values())).statuses.get(run, [])
    topics = SWEEP_TOPICS if run.workload.kind == "sweep" else ["0"]
    if "delete" in run.acknowledged and members:
        yield "not deleted", views
    if "submit" in run.acknowledged and "delete" not in run.tried and len(members) != len(topics):
        yield "lost run", views
    may_be_cancelled = ("cancel" in run.tried or "submit" not in run.acknowledged) and not run.had_finished
    for member in members:
        if member["status"] != "done" and not (member["status"] == "cancelled" and may_be_cancelled):
            yield "does not finish", f"{member['status']}: {member['reason']}"
        topic = topics[int(member["run"].partition(".")[2] or 1) - 1]
        for node, report in reports.items():
            outcome = None if run.is_flagged else report.outcomes.get(member["run"])
            if outcome is not None and outcome != (expected := outcome_alone(run.workload.work, topic)):
                yield "wrong result", f"{node} has {outcome}, not {expected}"


def _of_bill(world, run):
    charges, total = charges_of(world, run), 0.0
    for charge in charges:
        total += charge.cents
        budget = max((cents for since, cents in run.budgets if since <= charge.at), default=math.inf)
        if total > budget:
            yield "over budget", f"{total} cents under a budget of {budget}"
            break
    # A job's detached run is reused as a whole, so only with the same app and variables.
    may_differ = run.workload.code == "detached" and any(at > _first_of(run).submitted_at for at in world.changed_at)
    if run.reuses and charges and not may_differ:
        yield "reuse pays", [one.prompt for one in charges]
    if cancelled_at := run.acknowledged.get("cancel"):
        # A frozen node may be about to send a request that it had reserved before. One that is cut off does not know.
        thaws = [
            one.until for one in world.faults if one.kind in ("freeze", "cut") and one.at < cancelled_at + CANCEL_S
        ]
        if late := [one.prompt for one in charges if one.at > max([cancelled_at, *thaws]) + CANCEL_S]:
            yield "spends after its end", late
    # A search may repeat a prompt by itself, and failures are probed with a finished example.
    faults = _faults_of(world, run)
    if run.workload.work not in ("optimization", "selection"):
        repeated = [one.prompt for one in charges if any(_had_stored(earlier, one, faults) for earlier in charges)]
        if len(repeated) > 2 * (len(faults) + run.is_flagged):
            yield "paid again", repeated
    # A tight budget may cut a response short, which is then requested again.
    if _is_bystander(run, faults) and all(cents == AMPLE_CENTS for _, cents in run.budgets):
        troubled = {world.address(one.node) for one in faults}  # the gateway may have routed a request there
        last = {one.prompt: one for one in charges}
        if wasted := [one.prompt for one in charges if one is not last[one.prompt] and one.source not in troubled]:
            yield "bystander pays again", wasted


def _first_of(run):
    return _first_of(run.reuses) if run.reuses else run


def _had_stored(earlier, charge, faults):
    """Whether an earlier response to the same prompt had time to become durable."""
    if earlier.prompt != charge.prompt or earlier.responded_at >= charge.at:
        return False
    stored_at = earlier.responded_at + DURABLE_S
    return not any(one.at < stored_at and earlier.at < one.until + DURABLE_S for one in faults)


def _of_spend(world, run, reports):
    if run.id is None:
        return
    if run.workload.has_children and not any(report.statuses.get(run) for report in reports.values()):
        return  # it is deleted, and only its status adds up the spending of its children
    sums = {tuple(round(cents, 2) for cents in report.spend[run.id]) for report in reports.values()}
    if len(sums) > 1:
        yield "reports differ", sums
    (reported, unconfirmed), charges = max(sums), charges_of(world, run)
    billed = sum(one.cents for one in charges)
    evidence = f"billed {billed}, reported {reported} and {unconfirmed} unconfirmed"
    kills = [fault for fault in _faults_of(world, run) if fault.kind in KILLS]
    at_risk = sum(
        any(one.at < kill.until and kill.at < one.responded_at + DURABLE_S for kill in kills) for one in charges
    )
    # Only a budget makes a node write down what it is about to spend.
    if reported + unconfirmed < billed - (0 if run.budgets else at_risk) - ROUNDING_CENTS:
        yield "spend is hidden", evidence
    # What a killed node had reserved is unconfirmed, even if it was not yet sent.
    if (
        reported > billed + ROUNDING_CENTS
        or reported + unconfirmed > billed + at_risk + 3 * len(kills) + ROUNDING_CENTS
    ):
        yield "spend is inflated", evidence
