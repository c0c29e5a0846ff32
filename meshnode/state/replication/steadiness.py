"""Ranks members by how likely they are to stay in the mesh. Votes and the copies of detached runs go to the steadiest.

    0    steady: none of the traits below, or `--voter always`
    1    has a battery: it sleeps, but returns with its log
    2    is outbound-only: other voters reach it only through a relay
    4    has no data directory: its log ends with its process
    8    is a batch job: it ends without notice, often together with others

The weights add up, so that the worst trait decides.
"""

from __future__ import annotations

from collections.abc import Iterable

from meshnode.mesh import Member

STEADY = 0
NEVER = 16  # a client, or `--voter never`
_BATTERY, _OUTBOUND_ONLY, _DISKLESS, _BATCH_JOB = 1, 2, 4, 8


def traits(member: Member) -> dict[str, int]:
    """Return the weight of each trait that makes a member unsteady, by its description, worst first."""
    found = (
        (member.batch_job, "is a batch job", _BATCH_JOB),
        (member.diskless, "has no data directory", _DISKLESS),
        (member.outbound_only, "is outbound-only", _OUTBOUND_ONLY),
        (member.battery, "has a battery", _BATTERY),
    )
    return {description: weight for applies, description, weight in found if applies}


def rank(member: Member) -> int:
    """Return a member's rank; lower is steadier."""
    if member.role == "client" or member.voter == "never":
        return NEVER
    return STEADY if member.voter == "always" else sum(traits(member).values())


def best_rank(ranks: Iterable[int]) -> int:
    """Return the worst rank that a node may have and still vote, given the ranks of the available replicas."""
    return min((one for one in ranks if one != NEVER), default=NEVER - 1)


def keeps_vote(member: Member) -> bool:
    """Whether a voter keeps its vote when it is stopped, because it is expected back with its log."""
    return rank(member) == STEADY and not member.diskless and not member.retiring


def is_intermittent(member: Member) -> bool:
    """Whether a member is expected to sleep or end without notice, so that its absence needs no attention."""
    return rank(member) == NEVER or (member.voter != "always" and (member.battery or member.batch_job))


def is_memory_only(members: Iterable[Member]) -> bool:
    """Whether the votes go to nodes without a data directory, so that the shared state ends with their processes."""
    steadiest = min((one for one in members if not one.retiring), key=rank, default=None)
    return steadiest is not None and steadiest.diskless


def can_take_over(successor: Member, leaver: Member) -> bool:
    """Whether the last voter may hand its vote to `successor` when it retires.

    A voter with a log on disk can resume after a restart. It must not give the only vote to a host that may never
    return, because the mesh would then have no leader until an operator recovers it.
    """
    theirs, own = rank(successor), rank(leaver)
    return theirs != NEVER and (leaver.diskless or leaver.batch_job or theirs <= max(own, _BATTERY))
