"""Determines which nodes can run a program, and classifies failed calls."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from meshnode.core.host.setup_advice import add_node, start_with
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import (
    InvalidInput,
    MeshError,
    MeshTimeout,
    UnknownMethod,
    Unreachable,
)
from meshnode.evaluation.scheduler.messages import TaskReply
from meshnode.evaluation.scheduler.plan import Failure
from meshnode.mesh import Member
from meshnode.recovery import Category, Retry, category_of_name

#: Initial backoff by retry hint. 0 means retry only on another node.
PAUSES_S = {Retry.ELSEWHERE: 0.0, Retry.LATER: 0.5, Retry.IMMEDIATELY: 0.02}


#: Failure by error category. Any other category means that the call ran and broke.
_FAILURES = {
    Category.BUSY: Failure.REFUSED,
    Category.UNREACHED: Failure.UNREACHED,
    Category.STOPPING: Failure.UNREACHED,
    Category.UNSURE: Failure.GONE,
    Category.ABSENT: Failure.INCAPABLE,
    Category.SETTING: Failure.INCAPABLE,
    Category.REQUEST: Failure.REJECTED,
}


def can_run(member: Member, program: str, tags: Mapping[str, str]) -> bool:
    """Return whether a member is an alive or suspect node with the program, slots and all these tags."""
    return member.slots > 0 and still_offers(member, program, tags)


def still_offers(member: Member, program: str, tags: Mapping[str, str]) -> bool:
    """Like `can_run`, but includes nodes that are draining or replacing workers, which still finish their tasks."""
    return (
        member.state in ("alive", "suspect")
        and member.role == "node"
        and program in member.programs
        and all(member.tags.get(key) == value for key, value in tags.items())
    )


def versions_of(members: Iterable[Member], program: str) -> dict[str, list[str]]:
    """Map each known app version to the names of the nodes that offer this program from it."""
    found: dict[str, list[str]] = {}
    for member in members:
        if member.app and still_offers(member, program, {}):
            found.setdefault(member.app, []).append(member.name)
    return {version: sorted(found[version]) for version in sorted(found)}


def require_single_version(members: Iterable[Member], program: str) -> None:
    """Raise InvalidInput if nodes run different versions of this program."""
    versions = versions_of(members, program)
    if len(versions) > 1:
        listing = "; ".join(f"{version} on {', '.join(names)}" for version, names in versions.items())
        raise InvalidInput(
            f"{program!r} comes from {len(versions)} versions of the app: {listing}; copy its files to all hosts, "
            "then run `meshnode reload --all`"
        )


def unknown_program_error(program: str, offered: Sequence[str], subject: str = "no node") -> UnknownMethod:
    """Build the error for a program that is not among those that the nodes offer."""
    hint = did_you_mean(program, offered, end=" ")
    start = start_with("--app MODULE:ATTR", "a node")
    return UnknownMethod(
        f"{subject} has the program {program!r}; {hint}they have: {', '.join(offered) or 'none'}; "
        f"deploy its app with `meshnode app push .` if the hosts accept apps, or {start}"
    )


def no_eligible_node_error(others: Iterable[Member], program: str, tags: Mapping[str, str]) -> MeshError:
    """Build an error that explains why no member is eligible and how to fix it."""
    members = list(others)
    nodes = [member for member in members if member.state == "alive" and member.role == "node"]
    if not nodes:
        return Unreachable(f"no other node is alive in this mesh; {add_node()}, or evaluate locally")
    able = [member for member in nodes if program in member.programs]
    if not able:
        if down := sorted(member.name for member in members if program in member.programs and not member.retiring):
            return Unreachable(f"the nodes that have {program!r} are down: {', '.join(down)}; start one of them")
        offered = sorted({name for member in nodes for name in member.programs})
        return unknown_program_error(program, offered, "no other node")
    if not any(member.slots for member in able):
        names = ", ".join(sorted(member.name for member in able))
        return Unreachable(
            f"the nodes that have {program!r} accept no work: {names}; `meshnode health` on them shows why no "
            f"worker starts"
            ", unless the node is draining"
        )
    wanted = ", ".join(f"{key}={value}" for key, value in tags.items())
    each = " --tag ".join(f"{key}={value}" for key, value in tags.items())
    return Unreachable(f"no node that has {program!r} is tagged {wanted}; {start_with(f'--tag {each}', 'one')}")


def classify(error: MeshError, *, silent: bool, retry_timeouts: bool = True) -> Failure:
    """Classify a call's error.

    silent: the request timed out without any response. retry_timeouts: whether to retry timed-out examples elsewhere.
    """
    if isinstance(error, MeshTimeout):
        if silent:
            return Failure.GONE
        return Failure.BROKE if retry_timeouts else Failure.REJECTED
    return _FAILURES.get(error.category, Failure.BROKE)


def pause_s(reply: TaskReply) -> float | None:
    """Return the backoff for a retryable program error, or None if the reply is final."""
    if reply.error is None or reply.prediction:  # if there is a prediction, the error came from the metric
        return None
    return PAUSES_S.get(category_of_name(reply.error.type).retry)
