"""The pure policy by which the leader chooses voters and learners.

    a node joins            becomes a learner if there are fewer than `target` replicas
    a learner catches up    is promoted once that leaves an odd number of voters
    a voter is dead         is replaced once another node has caught up, but never just removed
    a node leaves           is removed; another voter is demoted if the count would be even

An even number of voters tolerates no more failures than the odd number below it.
"""

from __future__ import annotations

from collections.abc import Set

from consensus.raft.configuration import Configuration


def next_configuration(
    now: Configuration,
    *,
    me: str,
    living: Set[str],
    dead: Set[str],
    leaving: Set[str],
    level: Set[str],
    target: int,
) -> Configuration | None:
    """Return the next configuration, or None if no change is needed.

    me: the leader. living: live nodes eligible to vote. dead: nodes dead long enough to replace. leaving: nodes that
    are leaving or have left. level: learners that have caught up. target: the desired, odd number of voters.
    """
    if now.outgoing:
        return None  # a change is in progress
    staying = [voter for voter in now.voters if voter not in leaving]
    healthy = [voter for voter in staying if voter not in dead]
    candidates = sorted(node for node in living - leaving if node not in now.voters)
    ready = [node for node in candidates if node in now.learners and node in level]

    voters = _keep(healthy, target, me)
    missing = _odd(min(target, len(healthy) + len(ready))) - len(voters)
    voters += ready[: max(0, missing)]
    if len(voters) < len(staying) and len(voters) < target:
        # Without enough replacements, dead voters keep their vote in case they return.
        voters += [voter for voter in staying if voter in dead][: len(staying) - len(voters)]
    voters = _keep(voters, _odd(len(voters)), me)
    if not voters:
        return None
    others = [node for node in [*healthy, *candidates] if node not in voters]
    preferred = sorted(others, key=lambda node: (node not in now.members, node))
    learners = preferred[: max(0, target - len([voter for voter in voters if voter not in dead]))]
    wanted = Configuration(tuple(sorted(voters)), tuple(sorted(learners)))
    return wanted if wanted != Configuration(now.voters, now.learners) else None


def _odd(count: int) -> int:
    return count if count % 2 else max(0, count - 1)


def _keep(voters: list[str], count: int, me: str) -> list[str]:
    """Choose `count` voters, including the leader to avoid a needless transfer."""
    return sorted(voters, key=lambda node: (node != me, node))[:count]
