"""The owner's side of replication: writes a run to the local store and to one mirror.

A write returns once every listed copy has it. A mirror that fails is removed from the record first, which a stale owner
cannot do. A new copy receives live writes while earlier data is backfilled, and is listed once it has everything. The
copy that it replaces stays listed until then. It gets the run's status last, so that after a restore a partial copy
does not pass for the latest one.

Without a leader no mirror can be removed, so writes cannot complete. A job's writer then waits instead of failing,
because a script loses its work when it is stopped. It calls `confirm` before it spends.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from consensus.machines.runs import ClaimRun, Command, Copy, RunRecord, SetCopies
from meshnode.core.logs import get_logger
from meshnode.detached.local_store import LocalStore
from meshnode.detached.messages import LiveProgress, WriteCopy
from meshnode.detached.placement import Placement
from meshnode.detached.run_traits import RunTraits
from meshnode.detached.transfer import write_copy
from meshnode.errors import InvalidInput, MeshError, NoLeader, OutcomeUnknown, StorageError
from meshnode.mesh import Mesh
from meshnode.storage.copies import STATUS_PART, Delta, Section, fence_of

log = get_logger("meshnode.detached")

WRITE_S = 10.0
FENCE_S = 3.0  # short, because after a takeover the mirror is usually the dead owner
RETRY_S = 1.0
QUEUED_RETRY_S = 20.0  # long, because a thousand jobs may wait for a slot
BACKFILL_PARTS = 64  # per write
FIRST = -(2**31)  # below every key; some parts have negative numbers
LEASE_S = 1.0  # how long a write proves that no successor is spending
MAX_CONFIRMATIONS = 3  # a link on which every write outlasts the lease must not stop the job


@dataclass
class _Mirror:
    copy: Copy
    sequence: int
    is_synced: bool = False


class CopyWriter:
    """Writes one run during one epoch. After the first failure, every write raises StorageError."""

    def __init__(
        self, mesh: Mesh, store: LocalStore, placement: Placement, claimed: RunRecord, kind: RunTraits
    ) -> None:
        self.store = store
        self.is_handed_over = False
        self.is_lost = False  # the record has a later epoch
        self.kind = kind
        self.waits_for_leader = kind.waits_for_leader
        self.waiting: MeshError | None = None  # why writes are held
        self._clock = asyncio.get_running_loop().time
        self._lease_begins_at = self._lease_ends_at = self._write_began_at = -math.inf
        self._confirming = asyncio.Lock()
        self._mesh = mesh
        self.placement = placement
        self._run_id, self._epoch = claimed.run_id, claimed.epoch
        self._own, *others = claimed.copies
        self._mirror = _Mirror(others[0], 0) if others else None
        self._incoming: _Mirror | None = None  # a copy that is not listed yet
        self._sequence = 0
        self._writing, self._syncing = asyncio.Lock(), asyncio.Lock()
        self._has_written = asyncio.Event()
        self._failure: str | None = None

    @property
    def is_stalled(self) -> bool:
        """Whether a write has been waiting for the mirror or for a leader."""
        return self._writing.locked() and self._clock() > self._write_began_at + LEASE_S

    @property
    def is_copying(self) -> bool:
        """Whether a new copy is being written. An attempt that fails ends this until the next one."""
        return self._incoming is not None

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
            if self.kind.rows_outlive_epochs and delta.rows and delta.run is None:
                # The script waits for these responses, and they are valid whoever owns the job.
                self.check()
                own = asyncio.create_task(self.store.write(self._run_id, fence_of(self._epoch), delta))
                try:
                    await self._send_to_others(delta, timeout_s)
                finally:
                    await own
            else:  # the mirror comes first, so that a stale owner fails before it changes its own store
                await self._send_to_others(delta, timeout_s)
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
        """Bring a second copy up to date, on the steadiest node that can hold one."""
        async with self._syncing:
            if self.is_handed_over:
                return
            if self._mirror and all(one.node_id != self._mirror.copy.node for one in self.placement.candidates()):
                await self.write(Delta(), FENCE_S)  # a run that is waiting would not notice the loss
            await self._sync_mirror()
            if (mirror := self._mirror) is not None:
                await self._copy_to(await self.placement.second(self._own, mirror.copy, replacing=mirror.copy))
            elif not (await self.store.identify()).is_server:
                await self._copy_to(await self.placement.second(self._own))

    async def hand_over(self, successor: Copy) -> None:
        """Give another node a complete copy, and make it the owner. The steadier of the present copies stays.

        Raises MeshError, and then remains the owner unless its own copy was replaced.
        """
        async with self._syncing:
            if self._mirror is not None and self._mirror.copy.store == successor.store:
                await self._sync_mirror()
            elif successor.store != self._own.store:
                await self._copy_to(successor, replaces_own=self._is_mirror_steadier())
            await self._pass_ownership(successor)

    async def drop_absent_mirror(self) -> None:
        """Give up a mirror whose node is gone, without waiting for a write to it to time out."""
        if self._mirror and all(one.node_id != self._mirror.copy.node for one in self.placement.candidates()):
            await self._drop_mirror()

    async def give_away(self) -> None:
        """Copy an inactive run to other nodes. Once two of them have it, this node's copy is no longer listed."""
        if self._mirror is not None and self.placement.is_leaving(self._mirror.copy.node):
            await self._drop_mirror()
        await self.sync()
        await self._move_own(replacing=None)

    async def move_to_steadier_hosts(self) -> None:
        """Replace each copy of an inactive run for which a steadier node has room."""
        await self.sync()
        await self._move_own(replacing=self._own)

    def check(self) -> None:
        """Raise StorageError if this writer has failed or was closed."""
        if self._failure is not None:
            raise StorageError(self._failure)

    def close(self) -> None:
        """Reject further writes."""
        self._failure = self._failure or f"this node no longer owns run {self._run_id}"

    def _is_mirror_steadier(self) -> bool:
        rank_of = self.placement.rank_of
        return self._mirror is not None and rank_of(self._mirror.copy) < rank_of(self._own)

    async def _move_own(self, replacing: Copy | None) -> None:
        if (kept := self._mirror) is not None:
            third = await self.placement.second(kept.copy, self._own, replacing=replacing)
            await self._copy_to(third, replaces_own=True)
            if self.is_handed_over:
                await self._pass_ownership(kept.copy)

    async def _pass_ownership(self, successor: Copy) -> None:
        await self._mesh.state.propose(ClaimRun(self._run_id, self._epoch, successor))
        self.is_handed_over = True
        self.close()

    async def _sync_mirror(self) -> None:
        """Rewrite the listed mirror, which may differ in writes that were in flight at a takeover."""
        if (mirror := self._mirror) is not None and not mirror.is_synced:
            await self._backfill(mirror, "parts")
            reused = await self.store.reused_rows(self._run_id)  # it has had those since before it was listed
            await self._backfill(mirror, "rows", reused - 1 if reused else FIRST)
            await self._backfill(mirror, "history")
            mirror.is_synced = True

    async def _copy_to(self, copy: Copy | None, *, replaces_own: bool = False) -> None:
        """Make a new copy, and list it in place of the mirror. Nothing changes if its node fails.

        replaces_own: list it beside the mirror instead, if there still is one, and close this writer.
        """
        if copy is None:
            return
        try:
            async with self._writing:
                history = await self.store.read(self._run_id, "history")
                self._sequence += 1
                incoming = self._incoming = _Mirror(copy, self._sequence)
                await self._send(incoming, replace(history, creates=True))
            await self._backfill(incoming, "parts")
            await self._backfill(incoming, "rows")
            async with self._writing:
                incoming.is_synced = True
                await self._send(incoming, await self.store.read(self._run_id, "parts", STATUS_PART - 1))
                if self._incoming is not incoming:
                    return
                if replaces_own and self._mirror is not None:
                    await self._commit((self._mirror.copy, copy))
                    self.is_handed_over = True
                    self.close()
                else:
                    self._mirror, self._incoming = incoming, None
                    await self._commit((self._own, copy))
        finally:
            self._incoming = None

    async def _backfill(self, mirror: _Mirror, section: Section, after: int | None = FIRST) -> None:
        while after is not None and self._is_in_use(mirror):
            async with self._writing:
                page = await self.store.read(self._run_id, section, after, BACKFILL_PARTS)
                if page.last is not None or section == "history":
                    await self._send(mirror, page)
            after = page.last

    def _is_in_use(self, mirror: _Mirror) -> bool:
        return mirror is self._mirror or mirror is self._incoming

    async def _send_to_others(self, delta: Delta, timeout_s: float) -> None:
        await self._send(self._mirror, delta, timeout_s)
        await self._send(self._incoming, delta, timeout_s)

    async def _send(self, mirror: _Mirror | None, delta: Delta, timeout_s: float = WRITE_S) -> None:
        self.check()
        if mirror is None or not self._is_in_use(mirror):
            return
        if mirror is self._incoming and not mirror.is_synced:
            delta = replace(delta, parts=[one for one in delta.parts if one.number != STATUS_PART])
        message = WriteCopy(self._run_id, mirror.copy.store, fence_of(self._epoch, mirror.sequence), delta)
        try:
            await write_copy(self._mesh, mirror.copy.node, message, timeout_s)
        except MeshError as error:
            log.info("lost a copy of a detached run", run=self._run_id, error=str(error))
            self.placement.avoid(mirror.copy.node)
            if mirror is self._mirror:
                await self._drop_mirror()
            elif mirror is self._incoming:
                self._incoming = None
                if self._mirror is not None:  # a later sequence number lets that node delete its partial copy
                    await self._commit((self._own, self._mirror.copy))

    async def _drop_mirror(self) -> None:
        mirror, self._mirror = self._mirror, None
        if mirror is not None:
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


async def write_to_inactive(mesh: Mesh, record: RunRecord, delta: Delta) -> None:
    """Write to the copies of a paused or failed run. Raises MeshError if no copy takes it.

    That needs no owner: each copy gets the fence that it has already. A copy that is down misses the write.
    """
    errors = []
    for at, copy in enumerate(record.copies):
        fence = fence_of(record.epoch, record.sequence if at else 0)
        try:
            await mesh.request(copy.node, WriteCopy(record.run_id, copy.store, fence, delta), timeout_s=WRITE_S)
        except MeshError as error:
            errors.append(error)
    if len(errors) == len(record.copies):
        raise errors[0]
