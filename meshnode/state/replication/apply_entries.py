"""Applies committed log entries to the state machine."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Any, TypeAlias

from consensus.machines.composite import Change, Machine
from consensus.raft.messages import COMMAND, Entry
from meshnode.state.replication.messages import DONE, UNKNOWN, CommandRun, Outcome
from meshnode.state.replication.proposal_outcomes import to_outcome

#: Each entry's outcome, the commands that were applied, and the changes for watchers.
Applied: TypeAlias = tuple[list[Outcome], list[CommandRun], list[Change]]

_kind, _data = attrgetter("kind"), attrgetter("data")  # COMMAND is 0
_ANSWERS = frozenset({bytes})


def apply_entries(machine: Machine, first: int, entries: Sequence[Entry]) -> Applied:
    """Apply the commands among the entries from index `first` on, except those that the machine has."""
    if first <= machine.index or any(map(_kind, entries)):
        return _apply_mixed(machine, first, entries)
    data = list(map(_data, entries))
    answers, changes = machine.apply_all(first, data)
    # Fast path: every result is already encoded.
    outcomes: Any = answers if _ANSWERS.issuperset(map(type, answers)) else list(map(to_outcome, answers))
    return outcomes, [(first, data)], changes


def _apply_mixed(machine: Machine, first: int, entries: Sequence[Entry]) -> Applied:
    known = machine.index
    outcomes: list[Outcome] = []
    stretches: list[CommandRun] = []
    changes: list[Change] = []
    for index, entry in enumerate(entries, first):
        if entry.kind != COMMAND:
            outcomes.append(DONE)
        elif index <= known:  # already applied from the feed, which stores no results
            outcomes.append(UNKNOWN)
        else:
            (answer,), changed = machine.apply_all(index, [entry.data])
            stretches.append((index, [entry.data]))
            changes += changed
            outcomes.append(to_outcome(answer))
    return outcomes, stretches, changes
