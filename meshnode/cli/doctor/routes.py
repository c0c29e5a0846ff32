"""The `doctor` checks of how a node reaches each of its peers: directly or through a relay."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from meshnode.cli.doctor.findings import DoctorCheck
from meshnode.core.text.counts import abbreviated

MAX_NAMES = 12  # per row


def check_routes(title: str, me: dict[str, Any], members: list[dict[str, Any]]) -> Iterator[DoctorCheck]:
    """Group a node's live peers by route. `me` and `members` are entries of `/members`."""
    names = {one["node_id"]: one["name"] for one in members}
    groups: dict[str, list[str]] = {}
    for peer in members:
        if peer is not me and peer["state"] == "alive":
            relays = dict.fromkeys(names.get(one["relay"], "?") for one in (me, peer) if one.get("relay"))
            route = f"through relay {', then '.join(relays)}" if relays else "directly"
            groups.setdefault(route, []).append(peer["name"])
    for route, peers in sorted(groups.items()):
        yield DoctorCheck(f"{title}: peers reached {route}", True, abbreviated(peers, MAX_NAMES))


def check_absent(member: dict[str, Any], members: list[dict[str, Any]]) -> DoctorCheck:
    """Report a suspect or dead member that cannot be probed, because it or the local node is outbound-only."""
    title = f"{member['name']} ({member['state']})"
    if not member.get("outbound_only"):
        advice = f"run `meshnode doctor {member['address']}` on a member that is not outbound-only"
        return DoctorCheck(title, False, "it does not respond through this node's relay", advice)
    relay = next((one for one in members if one["node_id"] == member["relay"]), None)
    target = "a member's TCP port" if relay is None else f"TCP {relay['address']} ({relay['name']})"
    advice = f"start or wake it; it must be able to connect to {target}"
    return DoctorCheck(title, False, "it is outbound-only, and has not reconnected", advice)
