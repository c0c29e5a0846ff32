"""The owner's side of replication: writes a run to the local store and to one mirror.

A write returns once every listed copy has it. A mirror that fails is removed from the record first, which a stale owner
cannot do. A new mirror receives live writes while earlier data is backfilled, and is listed once it has everything.

Without a leader no mirror can be removed, so writes cannot complete. A job's writer then waits instead of failing,
because a script loses its work when it is stopped. It calls `confirm` before it spends.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import structlog
from msgspec.structs import replace

from consensus.machines.runs import ClaimRun, Command, Copy, RunRecord, SetCopies
from meshnode.detached.local_store import LocalStore
from meshnode.detached.messages import LiveProgress, WriteCopy
from meshnode.detached.placement import Placement
from meshnode.detached.transfer import write_copy
from meshnode.errors import InvalidInput, MeshError, NoLeader, OutcomeUnknown, StorageError
from meshnode.evaluation.request_rows import KIND as JOB
from meshnode.mesh import Mesh
from meshnode.storage.copies import Delta, Section, fence_of

log = structlog.get_logger("meshnode.detached")

WRITE_S = 10.0
FENCE_S = 3.0  # short, because after a takeover the mirror is usually the dead owner
RETRY_S = 1.0
QUEUED_RETRY_S = 20.0  # long, because a thousand jobs may wait for a slot
BACKFILL_PARTS = 64  # per write
LEASE_S = 1.0  # how long a write proves that no successor is spending
MAX_CONFIRMATIONS = 3  # a link on which every write outlasts the lease must not stop the job


@dataclass
class _Mirror:
    copy: Copy
    sequence: int
    is_listed: bool
    is_synced: bool = False


class CopyWriter:
    """Writes one run during one epoch. After the first failure, every write raises StorageError."""

    def __init__(self, mesh: Mesh, store: LocalStore, placement: Placement, claimed: RunRecord) -> None:
        self.store = store
        self.is_handed_over = False
        self.is_lost = False  # the record has a later epoch
        self.waits_for_leader = self._is_job = claimed.spec.kind == JOB
        self.waiting: MeshError | None = None  # why writes are held
        self._clock = asyncio.get_running_loop().time
        self._lease_begins_at = self._lease_ends_at = self._write_began_at = -math.inf
        self._confirming = asyncio.Lock()
        self._mesh = mesh
        self._placement = placement
        self._run_id, self._epoch = claimed.run_id, claimed.epoch
        self._own, *others = claimed.copies
        self._mirror = _Mirror(others[0], 0, is_listed=True) if others else None
        self._sequence = 0
        self._writing, self._syncing = asyncio.Lock(), asyncio.Lock()
        self._has_written = asyncio.Event()
        self._failure: str | None = None

    @property
    def is_stalled(self) -> bool:
        """Whether a write has been waiting for the mirror or for a leader."""
        return self._writing.locked() and self._clock() > self._write_began_at + LEASE_S

    async def fence(self) -> None:
        """Fence the listed copies, so that they reject writes from earlier owners. Call before reading anything."""
        await self.store.write(self._run_id, fence_of(self._epoch), Delta())
        if self._mirror is not None:
            await self.write(Delta(), FENCE_S)
        if self._epoch > 1:
            self._lease_begins_at = self._clock() + LEASE_S  # when the predecessor's has ended

    async def write(self, delta: Delta, timeout_s: float = WRITE_S) -> None:
        """Make a delta durable in every listed copy."""
        async with self._writing:
            self._write_began_at = self._clock()
            self._has_written.set()
            if self._is_job and delta.rows and delta.run is None:
                # The script waits for these responses, and they are valid whoever owns the job.
                self.check()
                own = asyncio.create_task(self.store.write(self._run_id, fence_of(self._epoch), delta))
                try:
                    await self._send(self._mirror, delta, timeout_s)
                finally:
                    await own
            else:  # the mirror comes first, so that a stale owner fails before it changes its own store
                await self._send(self._mirror, delta, timeout_s)
                await self.store.write(self._run_id, fence_of(self._epoch), delta)
            self._lease_ends_at = self._write_began_at + LEASE_S

    async def confirm(self) -> None:
        """Wait until this node is certainly the only owner that may spend, and can record it. Raises StorageError."""
        async with self._confirming:
            if (left_s := self._lease_begins_at - self._clock()) > 0:
                await asyncio.sleep(left_s)
            for _ in range(MAX_CONFIRMATIONS):
                if self._clock() >= self._lease_ends_at:
                    await self.write(Delta())
            self.check()

    async def propose(self, command: Callable[[], Command]) -> None:
        """Commit a command, which is built again for each try. Raises MeshError."""
        try:
            while True:
                try:
                    await self._mesh.state.propose(command())
                    return
                except (NoLeader, OutcomeUnknown) as error:
                    if not self.waits_for_leader or self._failure is not None:
                        raise
                    self.waiting = error
                await asyncio.sleep(RETRY_S)
        finally:
            self.waiting = None

    async def maintain(self, live: LiveProgress) -> None:
        """Replace lost mirrors until cancelled."""
        while self._failure is None:
            try:
                await self.sync()
            except MeshError as error:
                log.warning("cannot make a second copy of a run", run=self._run_id, error=str(error))
            await asyncio.sleep(RETRY_S)
            if live.is_queued:
                self._has_written.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(QUEUED_RETRY_S):
                        await self._has_written.wait()  # which a job does when it starts

    async def sync(self) -> None:
        """Bring a second copy up to date, if any node can hold one."""
        async with self._syncing:
            if self._mirror and all(one.node_id != self._mirror.copy.node for one in self._placement.candidates()):
                await self.write(Delta(), FENCE_S)  # a run that is waiting would not notice the loss
            if self._mirror is None and not (await self.store.identify()).is_server:
                await self._recruit(await self._placement.second(self._own))
            if self._mirror is not None and not self._mirror.is_synced:
                await self._backfill(self._mirror)

    async def hand_over(self, successor: Copy) -> None:
        """Give another node a complete copy, and make it the owner. Raises MeshError, and then remains the owner."""
        if successor.store != self._own.store:
            async with self._syncing:
                if self._mirror is None or self._mirror.copy != successor:
                    async with self._writing:
                        await self._drop_mirror()
                    await self._recruit(successor)
                if self._mirror is not None and not self._mirror.is_synced:
                    await self._backfill(self._mirror)
        await self._mesh.state.propose(ClaimRun(self._run_id, self._epoch, successor))
        self.is_handed_over = True
        self.close()

    async def drop_absent_mirror(self) -> None:
        """Give up a mirror whose node is gone, without waiting for a write to it to time out."""
        if self._mirror and all(one.node_id != self._mirror.copy.node for one in self._placement.candidates()):
            await self._drop_mirror()

    async def give_away(self) -> None:
        """Copy an inactive run to other nodes. Once two of them have it, this node's copy is no longer listed."""
        if self._mirror is not None and self._placement.is_leaving(self._mirror.copy.node):
            await self._drop_mirror()
        if self._mirror is None:
            await self.sync()
        if (kept := self._mirror) is None or (third := await self._placement.second(kept.copy, self._own)) is None:
            return
        self.is_handed_over = True  # writes no longer reach `kept`, so none may follow
        await self._recruit(third)
        if self._mirror is not None:
            await self._backfill(self._mirror, beside=kept.copy)
        self.close()
        await self._mesh.state.propose(ClaimRun(self._run_id, self._epoch, kept.copy))

    def check(self) -> None:
        """Raise StorageError if this writer has failed or was closed."""
        if self._failure is not None:
            raise StorageError(self._failure)

    def close(self) -> None:
        """Reject further writes."""
        self._failure = self._failure or f"this node no longer owns run {self._run_id}"

    async def _recruit(self, copy: Copy | None) -> None:
        if copy is not None:
            async with self._writing:
                history = await self.store.read(self._run_id, "history")
                self._sequence += 1
                self._mirror = _Mirror(copy, self._sequence, is_listed=False)
                await self._send(self._mirror, replace(history, creates=True))

    async def _backfill(self, mirror: _Mirror, beside: Copy | None = None) -> None:
        """Copy the whole run to a mirror. Even a listed one may differ in writes that were in flight at a takeover."""
        sections: tuple[Section, ...] = ("parts", "rows", "history")
        for section in sections if mirror.is_listed else sections[:-1]:  # a new mirror began with the history
            after: int | None = -(2**31)  # some parts have negative numbers
            if section == "rows" and mirror.is_listed:  # it has had the reused rows since before it was listed
                after = reused - 1 if (reused := await self.store.reused_rows(self._run_id)) else after
            while after is not None and self._mirror is mirror:
                async with self._writing:
                    page = await self.store.read(self._run_id, section, after, BACKFILL_PARTS)
                    if page.last is not None or section == "history":
                        await self._send(mirror, page)
                after = page.last
        async with self._writing:
            if self._mirror is mirror and not mirror.is_listed:
                mirror.is_listed = True
                await self._commit((beside or self._own, mirror.copy))
            mirror.is_synced = True

    async def _send(self, mirror: _Mirror | None, delta: Delta, timeout_s: float = WRITE_S) -> None:
        self.check()
        if mirror is None or mirror is not self._mirror:
            return
        message = WriteCopy(self._run_id, mirror.copy.store, fence_of(self._epoch, mirror.sequence), delta)
        try:
            await write_copy(self._mesh, mirror.copy.node, message, timeout_s)
        except MeshError as error:
            log.info("lost a copy of a detached run", run=self._run_id, error=str(error))
            self._placement.avoid(mirror.copy.node)
            await self._drop_mirror()

    async def _drop_mirror(self) -> None:
        mirror, self._mirror = self._mirror, None
        if mirror is not None and mirror.is_listed:
            await self._commit((self._own,))

    async def _commit(self, copies: tuple[Copy, ...]) -> None:
        def command() -> SetCopies:
            self._sequence += 1  # an earlier try may have been committed
            return SetCopies(self._run_id, self._epoch, self._sequence, copies)

        try:
            await self.propose(command)
        except asyncio.CancelledError:  # the list is now unknown
            self.close()
            raise
        except MeshError as error:
            self.is_lost |= isinstance(error, InvalidInput)
            self._failure = f"cannot confirm the ownership of run {self._run_id}: {error}"
            raise StorageError(self._failure) from None
