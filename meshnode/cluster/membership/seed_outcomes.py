"""The outcomes of contacting seeds that did not let this node join.

A name with several addresses counts as that many seeds, in ascending order, which is the same on every node.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence

from meshnode.cluster.membership.udp_transport import SocketAddress, address_of
from meshnode.core.addresses import is_local_address


class SeedFailure(Exception):
    """A join through one seed failed. `final`: retrying cannot help. `joiner`: the seed's id, if it is in no mesh.

    redirect: the address of a member to try instead. hint: the likely cause, if the seed did not respond.
    """

    def __init__(self, reason: str, *, final: bool, joiner: str = "", redirect: str = "", hint: str = "") -> None:
        super().__init__(reason)
        self.final = final
        self.joiner = joiner
        self.redirect = redirect
        self.hint = hint


class NoNodeFound(SeedFailure):
    """Nothing shows that a node runs at the seed's `address`, which is empty if the name has none."""

    def __init__(self, reason: str, *, final: bool, hint: str = "", address: str = "") -> None:
        super().__init__(reason, final=final, hint=hint)
        self.address = address


class SeedIsSelf(Exception):
    """The seed's address is our own."""


class _NoAddressAccepted(SeedFailure):
    """The outcomes for a name with several addresses, in their order."""

    def __init__(self, outcomes: dict[str, Exception]) -> None:
        is_final = all(isinstance(one, SeedFailure) and one.final for one in outcomes.values())
        super().__init__(describe_failures(list(outcomes), outcomes), final=is_final)
        self.outcomes = outcomes


def combined(outcomes: dict[SocketAddress, Exception]) -> Exception:
    """Return the outcome for a seed, given those for its addresses."""
    if len(outcomes) == 1:
        return next(iter(outcomes.values()))
    own = next((one for one in outcomes.values() if isinstance(one, SeedIsSelf)), None)
    ordered = {}
    for address in sorted(outcomes, key=lambda one: (ip_of(one).version, int(ip_of(one)))):
        outcome = outcomes[address]
        if own is not None and isinstance(outcome, NoNodeFound) and is_local_address(str(address[0])):
            outcome = own  # another interface of this machine, on which the node does not listen
        ordered[address_of(address)] = outcome
    return _NoAddressAccepted(ordered)


def by_address(seeds: Sequence[str], reasons: dict[str, Exception]) -> dict[str, Exception]:
    """Return the outcomes in the order of the seeds, with one for each address of a name that has several."""
    outcomes: dict[str, Exception] = {}
    for seed in seeds:
        reason = reasons[seed]
        if isinstance(reason, _NoAddressAccepted):
            outcomes |= reason.outcomes
        else:
            outcomes[seed] = reason
    return outcomes


def is_hopeless(outcomes: dict[str, Exception]) -> bool:
    """Return whether all other nodes have rejected this one for good. If there are none, a name may yet gain some."""
    others = [one for one in outcomes.values() if not isinstance(one, SeedIsSelf)]
    return bool(others) and all(isinstance(one, SeedFailure) and one.final for one in others)


def silent_seeds(outcomes: dict[str, Exception]) -> list[str]:
    """Return the seeds at which no node was found, with one name for each address."""
    by_target = {one.address or seed: seed for seed, one in outcomes.items() if isinstance(one, NoNodeFound)}
    return list(by_target.values())


def possible_members(outcomes: dict[str, Exception], earlier: set[str]) -> set[str]:
    """Return the seeds at which another node runs that is not known to be still joining, and so may be in a mesh.

    earlier: the result for the last round. These stay if they fall silent, which a lost packet can cause.
    """

    def may_be_member(seed: str, outcome: Exception) -> bool:
        if isinstance(outcome, NoNodeFound):
            return seed in earlier
        is_joining = isinstance(outcome, SeedFailure) and outcome.joiner
        return not is_joining and not isinstance(outcome, SeedIsSelf)

    return {seed for seed, outcome in outcomes.items() if may_be_member(seed, outcome)}


def describe_failures(seeds: Sequence[str], reasons: dict[str, Exception]) -> str:
    """Return each seed's failure, without repeating a hint."""
    parts: list[str] = []
    hints: set[str] = set()
    for seed in seeds:
        reason = reasons[seed]
        hint = reason.hint if isinstance(reason, SeedFailure) else ""
        parts.append(f"{seed}: no answer" if hint and hint in hints else f"{seed}: {reason}")
        hints.add(hint)
    return "; ".join(parts)


def ip_of(address: SocketAddress) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Return the IP address, as IPv4 if it is mapped from that."""
    ip = ipaddress.ip_address(str(address[0]).partition("%")[0])
    return getattr(ip, "ipv4_mapped", None) or ip
