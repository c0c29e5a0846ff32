"""Executes the jobs that this node has claimed: here if there is room, or else on another host that has room."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any, ClassVar

import structlog

from consensus.machines.runs import Copy, RunRecord
from meshnode.core.host.setup_advice import start_with
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.messages import LiveProgress, PollOwner
from meshnode.detached.placement import Placement, can_run_code
from meshnode.errors import MeshError, Unreachable
from meshnode.jobs.execution import Execution, Site
from meshnode.jobs.reader import JobReader
from meshnode.jobs.recovery import recover_files
from meshnode.mesh import Member, Mesh, Request

log = structlog.get_logger("meshnode.jobs")

POLL_S = 0.5
REQUEST_S = 2.0
WAITING_S = 3.0  # a job that stops asking loses its position
RESERVED_S = 30.0  # time for a job's files to arrive


class JobSlots:
    """The slots of one host. Jobs that wait anywhere in the mesh poll `reserve`."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._taken: dict[str, float] = {}  # until when
        self._waiting: dict[str, tuple[int, float]] = {}  # time of creation, and of the last poll

    def reserve(self, run_id: str, created_ms: int, now: float) -> bool:
        """Return whether the job has a slot, which it must occupy within `RESERVED_S`."""
        self._taken = {run: until for run, until in self._taken.items() if until > now}
        self._waiting = {run: entry for run, entry in self._waiting.items() if now - entry[1] < WAITING_S}
        if run_id not in self._taken:
            self._waiting[run_id] = created_ms, now
            ahead = sum((created, run) < (created_ms, run_id) for run, (created, _) in self._waiting.items())
            if len(self._taken) + ahead >= self._capacity:
                return False
            del self._waiting[run_id]
            self._taken[run_id] = now + RESERVED_S
        return True

    def occupy(self, run_id: str) -> None:
        """Keep a reserved slot until it is released."""
        self._taken[run_id] = math.inf

    def release(self, run_id: str) -> None:
        """Free a job's slot."""
        self._taken.pop(run_id, None)


class ReserveJobSlot(Request[bool], array_like=True, frozen=True):
    """Requests a slot for a job; see `JobSlots.reserve`."""

    command: ClassVar[str] = "mesh.jobs.reserve"
    reply: ClassVar[Any] = bool

    run_id: str
    created_ms: int


class JobHost:
    """The executor of jobs. slots: 0 if this node accepts no apps; it then only passes jobs on."""

    def __init__(self, mesh: Mesh, placement: Placement, site: Callable[[], Site], slots: int) -> None:
        self._mesh = mesh
        self._placement = placement
        self._site = site
        self._slots = JobSlots(slots)
        self._clock = asyncio.get_running_loop().time
        mesh.serve(ReserveJobSlot, lambda wish, _: self._slots.reserve(wish.run_id, wish.created_ms, self._clock()))

    async def execute(self, record: RunRecord, writer: CopyWriter, live: LiveProgress) -> None:
        """Wait for a slot, and run one attempt in it."""
        job = JobReader.in_store(writer.store, record.run_id)
        await recover_files(self._site().unstored, record.run_id, writer)
        if (state := await job.state()).exit_code == 0 and not state.is_running:
            live.done = state.replay.recorded + state.replay.requested
            return  # a pause or a crash came between the command's success and its report
        await self._wait_for_slot(record, (await job.spec()).tags, writer, live)
        self._slots.occupy(record.run_id)
        try:
            execution = Execution(self._site(), record.run_id, writer, live)
            await execution.run(is_stopped_by_user=lambda: self._is_stopped_by_user(record))
        finally:
            self._slots.release(record.run_id)

    def _is_stopped_by_user(self, claimed: RunRecord) -> bool:
        """Only a user changes the status during an attempt. It is "queued" if they have already resumed the job."""
        record = self._mesh.state.machine.runs.get(claimed.run_id)
        return record is None or (record.epoch == claimed.epoch and record.status != "running")

    async def _wait_for_slot(
        self, record: RunRecord, tags: dict[str, str], writer: CopyWriter, live: LiveProgress
    ) -> None:
        """Return once this node has a slot for the job. Raises Unreachable after handing it to another host."""
        me, wish = self._mesh.me.node_id, ReserveJobSlot(record.run_id, record.spec.created_ms)
        while True:
            hosts = [one for one in self._placement.candidates() if can_run_code(one, tags)]
            reason = (
                f"all job slots are taken on {', '.join(one.name for one in hosts[:5])}"
                if hosts
                else no_host(self._mesh, tags)
            )
            for host in sorted(hosts, key=lambda one: one.node_id != me):  # staying here saves copying the files
                try:
                    if not await self._mesh.request(host.node_id, wish, timeout_s=REQUEST_S):
                        continue
                    if host.node_id == me:
                        return
                    live.details = {"queued": True, "waiting": f"moving to {host.name}"}
                    await self._move(record.run_id, host, writer)
                except MeshError as error:
                    reason = f"cannot move to {host.name}: {error}"
                else:
                    raise Unreachable(f"the job has moved to {host.name}")
            live.details = {"queued": True, "waiting": reason}
            writer.check()
            await asyncio.sleep(POLL_S)

    async def _move(self, run_id: str, host: Member, writer: CopyWriter) -> None:
        await writer.hand_over(Copy((await self._placement.store_of(host)).id, host.node_id))
        log.info("moved a job to a host with room", run=run_id, host=host.name)
        with suppress(MeshError):  # best effort: the new owner also checks periodically
            await self._mesh.request(host.node_id, PollOwner(run_id, wake=True), timeout_s=REQUEST_S)


def no_host(mesh: Mesh, tags: dict[str, str]) -> str:
    """Return the message for a mesh in which no host can run a job with these tags."""
    flags = " ".join(f"--tag {name}={value}" for name, value in tags.items())
    which = "no host with these tags" if tags else "no host"
    if down := [one.name for one in mesh.members() if one.state != "alive" and can_run_code(one, tags)]:
        which = f"{', '.join(down[:5])} {'is' if len(down) == 1 else 'are'} down, and {which}"
    return f"{which} accepts jobs; {start_with(f'--mesh-key FILE --accept-apps DIR {flags}'.strip(), 'one')}"
