"""Mutation tests: the simulator detects each broken Raft or client session rule within a bounded number of seeds."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from consensus.errors import ProtocolViolation
from consensus.raft import (
    client_sessions,
    commit,
    configuration,
    deferred_followers,
    election,
    follower,
    leader,
    log,
    membership,
    messages,
    node,
    reads,
    replication,
    roles,
)
from consensus.raft.configuration import Configuration
from consensus.raft.effects import ReadReady
from consensus.raft.messages import HardState
from consensus.raft.state import Durability, State, Stored, load
from meshnode.state.wal import recovery
from meshnode.state.wal.format import Batch
from tests.simulation.raft.world import Aim, World

Patch = pytest.MonkeyPatch


def vote_without_comparing_logs(patch: Patch) -> None:
    patch.setattr(log.Log, "is_up_to_date", lambda *_: True)


def commit_earlier_terms_by_counting(patch: Patch) -> None:
    patch.setattr(leader, "may_count", lambda *_: True)


def acknowledge_before_durable(patch: Patch) -> None:
    patch.setattr(follower, "durable_match", lambda state: state.matched_index)


def forget_term_and_vote_on_restart(patch: Patch) -> None:
    def forgetful(node_id: str, settings: Any, rng: Any, stored: Stored, instance: int) -> State:
        term = max([stored.snapshot.term, *(entry.term for entry in stored.entries)])
        return load(node_id, settings, rng, Stored(HardState(term), stored.snapshot, stored.entries), instance)

    patch.setattr(node, "load", forgetful)


def send_votes_before_durable(patch: Patch) -> None:
    patch.setattr(Durability, "hard_state_is_durable", property(lambda _: True, lambda *_: None))


def truncate_on_overlap(patch: Patch) -> None:
    def extend(state: State, source: str, first_index: int, entries: list[Any]) -> None:
        state.matched_index = min(state.matched_index, first_index - 1)  # bypass the guard
        real(state, source, first_index, entries)

    real = follower._extend
    patch.setattr(follower, "_extend", extend)
    patch.setattr(follower, "_without_known", lambda state, prev, entries: entries)


def serve_reads_without_a_quorum(patch: Patch) -> None:
    def request_confirmation(state: State) -> None:
        waiting, state.waiting_reads = state.waiting_reads, []
        if waiting:
            state.out.append(ReadReady(waiting, state.commit_index))

    patch.setattr(reads, "request_confirmation", request_confirmation)


def serve_reads_before_an_entry_of_the_own_term(patch: Patch) -> None:
    patch.setattr(reads, "knows_commit", lambda state: state.leadership is not None)


def vote_against_a_lease(patch: Patch) -> None:
    for module in (election, node, roles):
        patch.setattr(module, "is_sticky", lambda _: False)


def take_a_broken_link_for_a_death(patch: Patch) -> None:
    """Campaign early although the leader may be alive and hold a lease."""
    for module in (election, roles):
        patch.setattr(module, "leader_timeout_ticks", lambda state: 1 if state.is_leader_link_lost else 10)


def run_a_retried_command_again(patch: Patch) -> None:
    def run(self: client_sessions.ClientSessions, index: int, command: client_sessions.Run) -> client_sessions.Outcome:
        return client_sessions.Applied(self._run(index, command.command))

    patch.setattr(client_sessions.ClientSessions, "_apply_run", run)


def run_a_pack_again(patch: Patch) -> None:
    patch.setattr(client_sessions.Table, "knows_any", lambda *_: False)


def run_alone_what_ran_in_a_pack(patch: Patch) -> None:
    patch.setattr(client_sessions.ClientSessions, "_packed_answer", lambda *_: None)


def leave_packs_out_of_snapshots(patch: Patch) -> None:
    real = client_sessions.ClientSessions.dump

    def dump(self: client_sessions.ClientSessions) -> bytes:
        rest = client_sessions.ClientSessions(self._run)
        rest._tables = {
            name: client_sessions.Table(each.acknowledged, each.answers) for name, each in self._tables.items()
        }
        return real(rest)

    patch.setattr(client_sessions.ClientSessions, "dump", dump)


def forget_a_pack_with_its_first(patch: Patch) -> None:
    real = client_sessions.Table.forget

    def forget(self: client_sessions.Table, to: int) -> None:
        real(self, to)
        self.packs = {first: each for first, each in self.packs.items() if first > to}

    patch.setattr(client_sessions.Table, "forget", forget)


def change_members_in_one_step(patch: Patch) -> None:
    def entering(self: Configuration, voters: Any, learners: Any) -> Configuration:
        return Configuration(tuple(sorted(voters)), tuple(sorted(learners)))

    patch.setattr(configuration.Configuration, "entering", entering)


def count_a_minority(patch: Patch) -> None:
    patch.setattr(replication, "middle", lambda values: max(values, default=-1))


def commit_what_the_leader_committed(patch: Patch) -> None:
    """Adopt the leader's commit index without checking that the logs match."""
    real = follower.receive_append

    def receive(state: State, source: str, message: Any) -> None:
        real(state, source, message)
        if message.term == state.term:
            commit.advance(state, min(message.commit_index, state.log.last_index))

    patch.setitem(node._HANDLERS, messages.Append, receive)


def count_who_lost_its_log(patch: Patch) -> None:
    """Count a node that lost its log as the same voter."""
    for module in (configuration, replication):
        patch.setattr(module, "voters_in", lambda nodes, _: [(node, 0) for node in nodes])
    patch.setattr(node, "load", lambda *args: load(*args[:3], _without_epoch(args[3]), args[4]))


def _without_epoch(stored: Stored) -> Stored:
    return Stored(HardState(stored.hard_state.term, stored.hard_state.vote), stored.snapshot, stored.entries)


def give_no_vote_back_to_who_lost_its_log(patch: Patch) -> None:
    patch.setattr(membership, "readmit_voters", lambda _: None)


def take_the_term_from_the_log_alone(patch: Patch) -> None:
    """Ignore a stored snapshot from a later term."""
    real = recovery.RecoveredLog.catch_up_batch

    def behind(self: recovery.RecoveredLog, index: int, term: int | None) -> Batch | None:
        batch = real(self, index, term)
        return None if batch is None or batch.begin_at is None else Batch(None, batch.begin_at, [], None)

    patch.setattr(recovery.RecoveredLog, "catch_up_batch", behind)


def forget_the_reserve(patch: Patch) -> None:
    patch.setattr(deferred_followers, "spread", lambda _: None)


# Scenarios for rules that random histories rarely exercise. The comments give detection rates, with the untargeted rate
# in parentheses.
READERS = Aim(pace_s=0.05, founders=3, churns=False, leases=False, think_s=0.005, pack_share=0.0)
PACKERS = Aim(write_share=0.8, pack_share=1.0, reply_loss=0.3, think_s=0.005)
LOSERS = Aim(
    {"lose_log": 4, "crash": 3, "restart": 6, "heal": 5, "isolate_leader": 2, "cut_follower": 2},
    pace_s=0.05,
    founders=3,
    churns=False,
)
MUTATIONS: dict[Callable[[Patch], None], Aim] = {
    vote_without_comparing_logs: Aim(),  # 27 of 100
    commit_earlier_terms_by_counting: Aim(  # 10 of 40 (0 of 100)
        {"restart": 4, "heal": 4, "isolate_leader": 3, "cut_leader": 3},
        pace_s=0.15,
        founders=3,
        churns=False,
        hunts_leaders=True,
    ),
    acknowledge_before_durable: Aim(),  # 90 of 100
    forget_term_and_vote_on_restart: Aim(  # 31 of 40 (4 of 100)
        {"restart": 10, "crash": 6}, pace_s=0.05, founders=3, churns=False, hunts_leaders=True
    ),
    send_votes_before_durable: Aim(),  # 94 of 100
    truncate_on_overlap: Aim(  # 27 of 40 (3 of 100)
        {"heal": 1, "degrade": 3, "cut_follower": 1},
        settings={"window_messages": 8, "max_append_entries": 1},
        think_s=0.005,
        pace_s=0.15,
        founders=3,
        churns=False,
        write_share=0.8,
    ),
    serve_reads_without_a_quorum: replace(  # 7 of 40 (3 of 100)
        READERS, acts={"transfer": 6, "degrade": 3}, write_share=0.5
    ),
    serve_reads_before_an_entry_of_the_own_term: replace(  # 6 of 40 (4 of 100)
        READERS, acts={"slow_disk": 4, "transfer": 6, "crash_leader": 2, "restart": 4}, write_share=0.2
    ),
    vote_against_a_lease: Aim(  # 6 of 40 (1 of 100)
        {"cut_follower": 4, "isolate_leader": 2, "heal": 4},
        pace_s=0.3,
        founders=3,
        churns=False,
        jumps=False,
        leases=True,
    ),
    take_a_broken_link_for_a_death: Aim(
        {"break_links": 4, "heal": 4}, pace_s=0.3, founders=3, churns=False, jumps=False, leases=True
    ),
    run_a_retried_command_again: Aim(),  # 67 of 100
    run_a_pack_again: PACKERS,  # 25 of 40 (14 of 100)
    run_alone_what_ran_in_a_pack: PACKERS,  # 30 of 40 (20 of 100)
    leave_packs_out_of_snapshots: replace(  # 28 of 40 (6 of 100)
        PACKERS, acts={"snapshot": 6, "crash": 3, "crash_leader": 3, "restart": 6}
    ),
    forget_a_pack_with_its_first: PACKERS,  # 20 of 40 (6 of 100)
    change_members_in_one_step: Aim(  # 15 of 40 (3 of 100)
        {"restart": 3, "heal": 3, "change_members_and_cut": 6, "change_members": 2},
        pace_s=0.15,
        founders=3,
        churns=True,
    ),
    count_a_minority: Aim(),  # 73 of 100
    commit_what_the_leader_committed: Aim(),  # 40 of 100
    count_who_lost_its_log: LOSERS,  # 24 of 40
    give_no_vote_back_to_who_lost_its_log: LOSERS,
    take_the_term_from_the_log_alone: Aim(  # 2 of 40
        {"hang_disk": 4, "crash": 3, "restart": 4, "snapshot": 14, "transfer": 4},
        settings={"retained_entries": 0, "chunk_bytes": 1000},
        pace_s=0.05,
        founders=3,
        think_s=0.005,
        churns=False,
    ),
    forget_the_reserve: Aim(settings={"reserve_ticks": 1}),  # 27 of 40 (39 of 100)
}
ENOUGH_TO_CATCH = 100


@pytest.mark.parametrize("mutate", MUTATIONS, ids=lambda each: each.__name__)
@pytest.mark.sweep
def test_a_broken_rule_is_noticed(mutate: Callable[[Patch], None], monkeypatch: Patch) -> None:
    aim = MUTATIONS[mutate]
    for seed in range(ENOUGH_TO_CATCH):
        with monkeypatch.context() as broken:
            mutate(broken)
            try:
                World(seed, aim).run()
            except (AssertionError, ProtocolViolation, ValueError) as noticed:
                print(f"{mutate.__name__}: seed {seed}: {noticed}")
                break
    else:
        pytest.fail(f"the mutation was not detected in {ENOUGH_TO_CATCH} seeds")
    if aim != Aim():  # test_seeds covers untargeted histories
        World(seed, aim).run()  # must pass without the mutation
