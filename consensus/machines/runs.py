"""Records of detached runs: specification, status, owner, fencing epoch and the stores that hold a copy.

Inputs and rows never enter the log. Two rules keep them safe:

    1. Only a node with a listed copy can claim a run, and each claim starts a new epoch.
    2. Only the current epoch can change the list of copies or report an outcome.

An owner acknowledges a row once every listed copy has it, so every possible successor has every acknowledged row.

A run that a job has submitted is its child. The job, and each job above it, pays for the child and controls it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from consensus.machines.values import Refusal, refuse

MAX_RECORDS = 2000  # in formats without `AdoptRun`, the oldest ended run then loses its record, but not its copies
MAX_DELETED = 20_000  # records that stay so that a holder which was down also deletes its copy
MAX_UNFINISHED = 200
MAX_UNFINISHED_MEMBERS = 1800  # of sweeps, which are counted apart from other runs
MAX_COMMAND_BYTES = 4096
MAX_DEPTH = 8  # of children

Status: TypeAlias = Literal["queued", "running", "paused", "done", "failed", "cancelled", "deleted"]
Action: TypeAlias = Literal["pause", "resume", "retry", "cancel", "delete"]

ACTIVE = ("queued", "running")
UNFINISHED = (*ACTIVE, "paused")
#: For each action, the statuses that allow it and the status that results.
_TRANSITIONS: dict[Action, tuple[tuple[str, ...], Status]] = {
    "pause": (UNFINISHED, "paused"),
    "resume": ((*UNFINISHED, "failed"), "queued"),
    "retry": ((*UNFINISHED, "failed", "done"), "queued"),
    "cancel": ((*UNFINISHED, "failed", "cancelled"), "cancelled"),
    "delete": (("paused", "done", "failed", "cancelled", "deleted"), "deleted"),
}


SWEEP_ID = re.compile(r"sweep-[0-9a-f]{10}")


def sweep_of(run_id: str) -> str:
    """Return the id of a run's sweep, or "". The id of a member is SWEEP.NUMBER."""
    sweep, _, number = run_id.partition(".")
    return sweep if number.isdecimal() and SWEEP_ID.fullmatch(sweep) else ""


def member_number(run_id: str) -> int:
    """Return a member's position in its sweep, from 1."""
    return int(run_id.partition(".")[2])


def member_id(sweep: str, number: int, total: int) -> str:
    """Return the id of a member in a sweep of `total`."""
    return f"{sweep}.{number:0{len(str(total))}}"


class RunSpec(msgspec.Struct, array_like=True, frozen=True):
    """The fixed description of a run. Options of unbounded size, such as program state, are stored with the inputs.

    total: its amount of work. For a member of a sweep, the number of members; 0 if an earlier release submitted it.
    """

    kind: str
    program: str
    metric: str
    total: int
    name: str = ""
    created_ms: int = 0
    by: str = ""


class Copy(msgspec.Struct, array_like=True, frozen=True):
    """A complete copy of a run: the id of its store, and a node that can reach the store."""

    store: str
    node: str


class RunRecord(msgspec.Struct, array_like=True, frozen=True, tag="run"):
    """A run's replicated state, which is also the result of each command.

    sequence: the number of the epoch's latest SetCopies. budget: in dollars. reason, done, score: from the latest
    ReportRun.
    """

    run_id: str
    spec: RunSpec
    copies: tuple[Copy, ...]
    owner: str
    budget: float | None = None
    status: Status = "queued"
    epoch: int = 0
    sequence: int = 0
    reason: str = ""
    done: int = 0
    score: float | None = None
    retry_failed: bool = False

    def has_copy_in(self, store: str) -> bool:
        """Return whether the store is listed as holding a copy."""
        return any(copy.store == store for copy in self.copies)


class CreateRun(msgspec.Struct, array_like=True, frozen=True, tag="run.create"):
    """Queue a run whose inputs are durable in `copies`. The first copy's node is expected to claim it."""

    run_id: str
    spec: RunSpec
    copies: tuple[Copy, ...]
    budget: float | None = None


class CreateSweepMember(CreateRun, array_like=True, frozen=True, tag="run.member"):
    """Queue a member of a sweep. Earlier formats would count it against `MAX_UNFINISHED`.

    sweep_budget: in dollars, for all members together. Formats without `ChargeRun` ignore it.
    """

    sweep_budget: float | None = None


class CreateChildRun(CreateRun, array_like=True, frozen=True, tag="run.child"):
    """Queue a run, or a member of a sweep, that the job `parent` has submitted."""

    parent: str = ""
    sweep_budget: float | None = None


class ClaimRun(msgspec.Struct, array_like=True, frozen=True, tag="run.claim"):
    """Make `copy.node` the owner in the next epoch, if `epoch` is still current."""

    run_id: str
    epoch: int
    copy: Copy


class SetCopies(msgspec.Struct, array_like=True, frozen=True, tag="run.copies"):
    """Replace the list of copies. `sequence` grows within an epoch, so a delayed command cannot undo a later one."""

    run_id: str
    epoch: int
    sequence: int
    copies: tuple[Copy, ...]


class ReportRun(msgspec.Struct, array_like=True, frozen=True, tag="run.report"):
    """Record how far the owner got. The status applies only if no user has changed it meanwhile."""

    run_id: str
    epoch: int
    status: Literal["queued", "paused", "done", "failed"]
    reason: str = ""
    done: int = 0
    score: float | None = None


class ControlRun(msgspec.Struct, array_like=True, frozen=True, tag="run.control"):
    """A user's request, from any node. "retry" resumes and reruns failed rows. `budget` replaces the budget."""

    run_id: str
    action: Action
    budget: float | None = None


class AdoptRun(msgspec.Struct, array_like=True, frozen=True, tag="run.adopt"):
    """Restore the dropped record of an ended run from one of its copies."""

    run_id: str
    spec: RunSpec
    copy: Copy
    status: Status
    epoch: int
    done: int = 0
    score: float | None = None


class ChargeRun(msgspec.Struct, array_like=True, frozen=True, tag="run.charge"):
    """Report the nanodollars that a run spent before it had an account (run_accounts.py). The first report counts."""

    run_id: str
    spent: int


class EndRetry(msgspec.Struct, array_like=True, frozen=True, tag="run.end_retry"):
    """Cancel the retry of a run that had finished. It is queued once more, so that its owner summarizes its rows."""

    run_id: str


Command: TypeAlias = (
    CreateRun
    | CreateSweepMember
    | CreateChildRun
    | ClaimRun
    | SetCopies
    | ReportRun
    | ControlRun
    | AdoptRun
    | ChargeRun
    | EndRetry
)
COMMANDS = (CreateRun, ClaimRun, SetCopies, ReportRun, ControlRun, AdoptRun, ChargeRun, EndRetry)


class RunRecords:
    """All records, in order of creation. Deleting a run moves its record to the end.

    payers: for each child, and for a sweep of children, the jobs above it, starting with its parent.
    """

    def __init__(self) -> None:
        self._by_id: dict[str, RunRecord] = {}
        self.revision = object()  # replaced at each change, so that periodic work can skip unchanged records
        self._unfinished: dict[str, RunRecord] = {}
        self.payers: dict[str, tuple[str, ...]] = {}

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[RunRecord]:
        return iter(list(self._by_id.values()))

    def get(self, run_id: str) -> RunRecord | None:
        """Return a record, or None."""
        return self._by_id.get(run_id)

    def with_members(self, run_id: str) -> list[RunRecord]:
        """Return the record of a run, or those of a sweep's members in order, including deleted ones."""
        if (record := self.get(run_id)) is not None:
            return [record]
        prefix = f"{run_id}."
        return [self._by_id[one] for one in sorted(one for one in self._by_id if one.startswith(prefix))]

    def unfinished(self) -> list[RunRecord]:
        """Return the queued, running and paused runs, in no particular order."""
        return list(self._unfinished.values())

    def unfinished_children(self, job: str) -> list[RunRecord]:
        """Return the unfinished runs that a job pays for, ordered by id."""
        found = (run_id for run_id in self._unfinished if job in self.payers.get(run_id, ())) if self.payers else ()
        return [self._by_id[run_id] for run_id in sorted(found)]

    def charged_with(self, run_id: str) -> list[str]:
        """Return the other runs whose budgets apply to a run: its sweep, then each job above it and its sweep."""
        return [one for run in (run_id, *self.payers.get(run_id, ())) for one in (run, sweep_of(run)) if one][1:]

    def has_unfinished(self, name: str) -> bool:
        """Return whether an unfinished run is charged to a run or sweep: itself, a member or a child."""
        return name in self._unfinished or any(self._charged_to(name, self._unfinished))

    def is_deleted(self, name: str) -> bool:
        """Return whether a run or sweep has been deleted, together with each run that is charged to it."""
        if (record := self.get(name)) is not None and record.status != "deleted":
            return False
        return {self._by_id[one].status for one in self._charged_to(name, self._by_id)} == {"deleted"}

    def _charged_to(self, name: str, run_ids: Iterable[str]) -> Iterator[str]:
        prefix, payers = f"{name}.", self.payers
        for one in run_ids:
            if one == name or one.startswith(prefix) or (one in payers and name in self.charged_with(one)):
                yield one

    def for_children(self, command: Command) -> list[ControlRun]:
        """Return the commands that follow from one that was just applied.

        A child that has paused itself waits for a restarted parent, which first gets its new budget.
        """
        if not isinstance(command, ControlRun) or command.action not in ("cancel", "pause", "resume"):
            return []
        children = self.unfinished_children(command.run_id)
        if command.action == "resume":
            is_done = self._by_id[command.run_id].status == "done"
            children = [one for one in children if one.status == "paused" and (is_done or not one.reason)]
        return [ControlRun(one.run_id, command.action) for one in children]

    @property
    def is_at_old_limit(self) -> bool:
        """Whether a format without `AdoptRun` drops records, or may have."""
        return len(self) >= MAX_RECORDS

    def check(self, command: Command) -> Refusal | None:
        """Return the rejection that the command would get in the current state, or None."""
        result = self._next(command)
        return refuse(command.run_id[:64], "run", result).refusal if isinstance(result, str) else None

    def apply(self, command: Command, *, keeps_ended: bool = False) -> RunRecord | Refusal:
        """Apply a command and return the updated record. keeps_ended: the state format has `AdoptRun`."""
        result = self._next(command)
        if isinstance(result, str):
            return refuse(command.run_id[:64], "run", result).refusal
        if isinstance(command, AdoptRun):
            records, created_ms = list(self), result.spec.created_ms
            records.insert(next((at for at, one in enumerate(records) if one.spec.created_ms > created_ms), 0), result)
            self._by_id = {one.run_id: one for one in records}
        elif keeps_ended and isinstance(command, ControlRun) and result.status == "deleted":
            del self._by_id[result.run_id]
            if len(deleted := [one.run_id for one in self if one.status == "deleted"]) >= MAX_DELETED:
                del self._by_id[deleted[0]]
                for name in (deleted[0], sweep_of(deleted[0])):
                    self.payers.pop(name, None)
        elif isinstance(command, CreateChildRun):
            for name in filter(None, (result.run_id, sweep_of(result.run_id))):
                self.payers[name] = command.parent, *self.payers.get(command.parent, ())
        self.revision = object()
        self._by_id[result.run_id] = self._unfinished[result.run_id] = result
        if result.status not in UNFINISHED:
            del self._unfinished[result.run_id]
        if not keeps_ended and len(self) > MAX_RECORDS:
            del self._by_id[next(one.run_id for one in self if one.status not in UNFINISHED)]
        return result

    def dump(self) -> bytes:
        """Serialize the records for a snapshot."""
        return msgspec.msgpack.encode(list(self))

    def restore(self, data: bytes) -> None:
        """Replace all records with the result of `dump`. Raises msgspec.DecodeError."""
        self._by_id = {one.run_id: one for one in msgspec.msgpack.decode(data, type=list[RunRecord])}
        self.revision = object()
        self._unfinished = {one.run_id: one for one in self if one.status in UNFINISHED}

    def _next(self, command: Command) -> RunRecord | str:
        """Return the record after the command, or the reason for rejecting it."""
        record = self.get(command.run_id)
        size = len(msgspec.msgpack.encode(command))
        if isinstance(command, CreateSweepMember | CreateChildRun):  # stored logs were applied with this measure
            size -= len(msgspec.msgpack.encode(command.sweep_budget))
        if size > MAX_COMMAND_BYTES:
            return f"its description exceeds {MAX_COMMAND_BYTES} bytes; use shorter names"
        if isinstance(command, CreateRun | SetCopies) and not command.copies:
            return "a run needs at least one copy"
        if isinstance(command, CreateRun):
            if record is not None:
                return "this run exists already"
            if isinstance(command, CreateChildRun) and (why := self._why_no_child(command.parent)):
                return why
            created = RunRecord(command.run_id, command.spec, command.copies, command.copies[0].node, command.budget)
            return self.why_full(command.run_id) or created
        if isinstance(command, AdoptRun):
            if record is not None or command.status in UNFINISHED:
                return "only an ended run without a record can be adopted"
            adopted = RunRecord(command.run_id, command.spec, (command.copy,), command.copy.node)
            return replace(adopted, status=command.status, epoch=command.epoch, done=command.done, score=command.score)
        if record is None:
            return "there is no such run"
        if isinstance(command, ChargeRun):
            return "this run was deleted" if self.is_deleted(record.run_id) else record
        if isinstance(command, EndRetry):
            if record.status not in (*UNFINISHED, "failed"):
                return f"cannot cancel a run that is {record.status}"
            if record.status in ACTIVE and not record.retry_failed:
                return record
            return replace(record, status="queued", reason="", retry_failed=False)
        if not isinstance(command, ControlRun):
            return _apply_fenced(record, command)
        allowed, status = _TRANSITIONS[command.action]
        if children := self.unfinished_children(record.run_id):
            if command.action == "delete":
                return f"its child {children[0].run_id} is unfinished; cancel this job first, or wait for its children"
            if record.status == "done":  # only its children are left to control
                return replace(record, budget=command.budget or record.budget)
        if record.status not in allowed:
            return f"cannot {command.action} a run that is {record.status}"
        if status == "queued" and record.status not in UNFINISHED and (full := self.why_full(command.run_id)):
            return full
        if command.action == "retry":
            record = replace(record, retry_failed=True, done=0)
        if command.action == "resume" and record.status == "running" and command.budget is None:
            return record
        return replace(record, status=status, reason="", budget=command.budget or record.budget)

    def _why_no_child(self, parent: str) -> str | None:
        if (record := self.get(parent)) is None or record.status != "running":
            return f"job {parent[:64]} is not running, so it can submit nothing; resume it"
        if len(self.payers.get(parent, ())) >= MAX_DEPTH:
            return f"jobs can be nested {MAX_DEPTH} deep at most; check whether the script submits itself"
        return None

    def why_full(self, run_id: str, count: int = 1) -> str | None:
        """Return why there is no room for `count` more unfinished runs like this one, or None."""
        is_member = bool(sweep_of(run_id))
        limit, kind = (MAX_UNFINISHED_MEMBERS, "members of sweeps") if is_member else (MAX_UNFINISHED, "runs")
        unfinished = sum(bool(sweep_of(one)) == is_member for one in self._unfinished)
        if unfinished + count <= limit:
            return None
        return f"the mesh has {unfinished} unfinished {kind}; wait for one to end, or cancel one"


def _apply_fenced(record: RunRecord, command: ClaimRun | SetCopies | ReportRun) -> RunRecord | str:
    if record.status == "deleted":
        return "this run was deleted"
    if command.epoch != record.epoch:
        return f"epoch {command.epoch} is stale, the run is in epoch {record.epoch}"
    if isinstance(command, ClaimRun):
        if not record.has_copy_in(command.copy.store):
            return "only a node with a complete copy can claim a run"
        copies = (command.copy, *(copy for copy in record.copies if copy.store != command.copy.store))
        status = "running" if record.status == "queued" else record.status
        return replace(record, copies=copies, owner=copies[0].node, status=status, epoch=record.epoch + 1, sequence=0)
    if isinstance(command, SetCopies):
        if command.sequence <= record.sequence:
            return "a later list of copies was committed"
        return replace(record, copies=command.copies, sequence=command.sequence)
    if record.status == "running":
        record = replace(record, status=command.status, reason=command.reason)
    return replace(record, done=command.done, score=command.score) if command.done >= record.done else record
