"""Recovers committed state from a node's own log after a restart, and confirms it once there is a leader.

Raft does not persist its commit index, so a node stores a commit hint beside its log: the index and term of the last
entry it applied. If the log holds that entry, everything up to it is committed (log matching, §5.3). Only the state
machine is advanced, never the Raft core, so a missing or outdated hint cannot affect consensus and needs no fsync.

Nothing is recovered if the hint is missing or damaged, or if the log ends in a change to a variable, limit, API key,
promotion or release that is not known to be committed. A node without a log needs a peer that knows the state.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from itertools import groupby

from consensus.machines import formats
from consensus.machines.composite import Machine
from consensus.raft.messages import COMMAND, Entry
from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger
from meshnode.core.node_identity import verify
from meshnode.core.state_freshness import Freshness
from meshnode.errors import Closed, NoLeader
from meshnode.state.replication.replica import Replica
from meshnode.state.replication.store import CommitHint, Store

log = get_logger("meshnode.replication")

HINT_INTERVAL_S = 0.25  # minimum time between two writes of the hint
SYNC_TIMEOUT_S = 2.0
SYNC_BACKOFF_S, SYNC_BACKOFF_MAX_S = 0.1, 5.0


def replay_committed(machine: Machine, store: Store) -> bool:
    """Apply the entries known to be committed to a machine that holds the snapshot; return whether it is complete.

    Entries after the hint may have been committed too. If they change a variable, limit, key, promotion or release,
    the state is unknown.
    """
    if store.commit_hint is None:
        return False
    index, term = store.commit_hint
    snapshot, entries = store.stored.snapshot, store.stored.entries
    count = max(0, index - snapshot.index)
    if count > len(entries) or (count and entries[count - 1].term != term):
        return False
    _apply(machine, snapshot.index + 1, entries[:count])
    if machine.format > formats.NEWEST:
        return False
    if count == len(entries):
        return True
    speculative = Machine(verify=verify)
    speculative.restore(machine.snapshot())
    _apply(speculative, snapshot.index + count + 1, entries[count:])
    return _enforced_state(speculative) == _enforced_state(machine)


def _apply(machine: Machine, first_index: int, entries: Sequence[Entry]) -> None:
    applied = machine.index  # a snapshot can be ahead of its log position
    numbered = enumerate(entries, first_index)
    for is_new_command, group in groupby(numbered, lambda pair: pair[0] > applied and pair[1].kind == COMMAND):
        if is_new_command:
            batch = list(group)
            machine.apply_all(batch[0][0], [entry.data for _, entry in batch])


def _enforced_state(machine: Machine) -> object:
    values = {variable.declaration.name: variable.value for variable in machine.variables}
    rules = {name: account.rules for name, account in machine.ledger}
    return values, rules, list(machine.api_keys), list(machine.promotions), machine.releases.revision


class HintWriter:
    """Keeps the stored commit hint up to date, off the write path. Set `changed` after applying entries."""

    def __init__(self, replica: Replica, store: Store, freshness: Freshness) -> None:
        self.changed = asyncio.Event()
        self._replica = replica
        self._store = store
        self._freshness = freshness
        self._is_failing = False

    async def run(self) -> None:
        """Write after each change until cancelled."""
        while True:
            await self.changed.wait()
            self.changed.clear()
            await self.flush()
            await asyncio.sleep(HINT_INTERVAL_S)

    async def flush(self) -> None:
        """Write the hint if it has changed. A node that is still catching up has no complete state to record."""
        if not self._freshness.is_synced or (hint := self._hint()) == self._store.commit_hint:
            return
        try:
            await self._store.save_commit_hint(hint)
        except OSError as error:
            if not self._is_failing:
                log.warning("cannot save the commit hint; after a restart this node needs a leader", error=str(error))
            self._is_failing = True
        else:
            self._is_failing = False

    def _hint(self) -> CommitHint | None:
        state = self._replica.core.state
        if self._replica.machine.index > state.applied_index:  # it follows a peer's stream, so its own log is outdated
            return None
        term = state.log.term_at(state.applied_index)
        return (state.applied_index, term) if term else None


async def sync_when_leader_known(
    sync: Callable[[float], Awaitable[None]], leader: Callable[[], str | None], leader_changed: asyncio.Event
) -> None:
    """Call `sync(timeout_s)` until it succeeds. Sends nothing while no leader is known."""
    backoff_s = SYNC_BACKOFF_S
    while True:
        leader_changed.clear()
        if leader() is not None:
            with contextlib.suppress(NoLeader, Closed):
                await sync(SYNC_TIMEOUT_S)
                return
            backoff_s = backoff_delay(backoff_s, SYNC_BACKOFF_MAX_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(backoff_s):
                await leader_changed.wait()
