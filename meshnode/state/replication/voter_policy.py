"""The pure policy by which the leader chooses voters and learners.

    a node joins            becomes a learner if it is among the `target` steadiest nodes (`steadiness`)
    a learner catches up    is promoted if no replica is steadier, once that leaves an odd number of voters
    a steadier one does     takes over: less steady voters become learners
    a voter is down         is replaced once an equally steady node has caught up, but never just removed
    a node retires          is removed; another voter is demoted if the count would be even

An even number of voters tolerates no more failures than the odd number below it, so it occurs only to honor
`--voter always`. A voter that the member list has forgotten neither displaces another nor is displaced.

Invariant: the responsive voters are a majority of every new configuration. A configuration takes effect when it is
appended, so one that depends on a sleeping laptop could not be undone.
"""

from __future__ import annotations

from collections.abc import Mapping, Set

from consensus.raft.configuration import Configuration
from meshnode.mesh import Member
from meshnode.state.replication.steadiness import NEVER, STEADY, best_rank, can_take_over, rank, traits


def next_configuration(
    now: Configuration,
    *,
    me: str,
    members: Mapping[str, Member],
    living: Set[str],
    dead: Set[str],
    leaving: Set[str],
    level: Set[str],
    silent: Set[str],
    target: int,
) -> Configuration | None:
    """Return the next configuration, or None if no change is needed or possible.

    me: the leader. members: by id. living: live nodes that support the state format. dead: nodes down long enough to
    replace. leaving: nodes that give up their place. level: learners that have caught up. silent: replicas that have
    not responded to the leader lately. target: the desired, odd number of voters.
    """
    if now.outgoing:
        return None  # a change is in progress
    ranks = {node: rank(member) for node, member in members.items()}
    pinned = {node for node, member in members.items() if member.voter == "always"}
    staying = [voter for voter in now.voters if voter not in leaving]
    healthy = [voter for voter in staying if voter not in dead]
    candidates = [node for node in living - leaving if node not in now.voters and ranks.get(node) != NEVER]
    ready = [node for node in candidates if node in now.learners and node in level and node not in silent]
    if not staying and me in members:
        ready = [node for node in ready if can_take_over(members[node], members[me])]
    best = best_rank(ranks[node] for node in (*healthy, *ready) if node in ranks)
    unranked = best_rank(ranks[node] for node in (*healthy, *candidates) if node in ranks)  # never worse than another

    def rank_of(node: str) -> int:
        return ranks.get(node, unranked)

    def priority(node: str) -> tuple[bool, bool, bool, bool, str]:
        return node not in pinned, node not in now.voters, node in silent, node != me, node

    # A founder that may not vote leads until another node can take over.
    eligible = sorted((node for node in (*healthy, *ready) if rank_of(node) <= best), key=priority) or healthy
    absent = [voter for voter in staying if voter in dead and rank_of(voter) <= best]
    voters = _choose(eligible, absent, _required(eligible, members), set(now.voters), target)
    if not voters or 2 * len(silent & set(voters)) >= len(voters):
        # A leaving founder keeps its vote while it adds the learner that can succeed it.
        needs_learner = not staying and not now.learners
        voters = list(now.voters) if staying == list(now.voters) or needs_learner else []
    if not voters:
        return None
    replicas = sorted(
        {*voters, *(node for node in (*healthy, *candidates) if rank_of(node) != NEVER)} - dead,
        key=lambda node: (node not in pinned, rank_of(node), node not in voters, node not in now.members, node),
    )
    wanted = Configuration(tuple(sorted(voters)), tuple(sorted(set(replicas[:target]) - set(voters))))
    return wanted if wanted != Configuration(now.voters, now.learners) else None


def _required(eligible: list[str], members: Mapping[str, Member]) -> list[str]:
    """Return the nodes with `--voter always`, and a steady host if they would otherwise displace all of them."""
    known = [members[node] for node in eligible if node in members]
    required = [member for member in known if member.voter == "always"]
    if required and all(map(traits, required)):
        required += [member for member in known if member.voter == "auto" and rank(member) == STEADY][:1]
    return [member.node_id for member in required]


def _choose(eligible: list[str], absent: list[str], required: list[str], current: Set[str], target: int) -> list[str]:
    """Choose the voters from the eligible nodes, which are in order of priority, and the dead voters."""
    ordered = [*required, *(node for node in eligible if node not in required)]
    seats = min(target, len(current & set(eligible)) + len(absent))
    voters = ordered[: min(target, max(_odd(len(ordered)), seats, len(required)))]
    # Without enough replacements, dead voters keep their vote in case they return.
    voters += absent[: max(0, seats - len(voters))]
    return voters[: max(_odd(len(voters)), len(required))]


def _odd(count: int) -> int:
    return count if count % 2 else max(0, count - 1)
