"""The fields of a `RunKind` that ownership, placement, copies and statuses depend on."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class RunTraits:
    """The defaults also apply to a kind that this node does not know. unit: of a run's progress.

    needs_code_host: it always brings its own code, so its copies go to hosts that accept code.
    waits_for_slot: it counts as queued until its executor reports details.
    waits_for_leader: it keeps executing without a leader, and its writes are held until there is one.
    waits_for_rejoining_owner: a takeover is costly, so a node that has just started first tries to find the owner.
    rows_outlive_epochs: its rows are valid whoever owns it. Both copies are written concurrently, and after a restore
    it collects the later rows of other copies.
    lasting_parts: the numbers of the parts that it collects with those rows. They are used in order, and never change.
    pauses_on_request: its executor serves `PauseAtBudget`, for rejected requests that it cannot see.
    """

    unit: str = ""
    needs_code_host: bool = False
    waits_for_slot: bool = False
    waits_for_leader: bool = False
    waits_for_rejoining_owner: bool = False
    rows_outlive_epochs: bool = False
    lasting_parts: range = range(0)
    pauses_on_request: bool = False
