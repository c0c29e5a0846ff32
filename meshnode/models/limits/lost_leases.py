"""Finds the part of a budget that is leased to nodes which have stopped reporting, for reports and errors."""

from __future__ import annotations

from typing import NamedTuple

from consensus.machines.ledger import NANO, SILENT_MS, Period
from meshnode.core.text.money import dollars
from meshnode.mesh import Member, Mesh

MAX_NAMES = 3


class LostLeases(NamedTuple):
    """The unspent leases of unresponsive members. money: their sum in nanodollars. description: a clause for users."""

    money: int
    description: str


def lost_leases(mesh: Mesh, period: Period) -> LostLeases | None:
    """Return the lost leases of a budget period, or None if it has none.

    Log time stands still in an idle mesh, so a lease also counts once membership has given up on its holder.
    """
    silent_ms = mesh.state.machine.log_ms - SILENT_MS
    members = {one.node_id: one for one in mesh.members()}
    lost = []
    for node_id, lease in period.purses.items():
        member = members.get(node_id)
        is_present = member is not None and member.state in ("alive", "suspect")
        is_reporting = node_id == mesh.me.node_id or (is_present and lease.heard_ms >= silent_ms)
        if lease.held > lease.spent and not is_reporting:
            lost.append((lease.held - lease.spent, node_id))
    if not lost:
        return None
    lost.sort(reverse=True)
    clauses = [_describe(money, node_id, members.get(node_id)) for money, node_id in lost[:MAX_NAMES]]
    if len(lost) > MAX_NAMES:
        clauses.append(f"{dollars(sum(money for money, _ in lost[MAX_NAMES:]) / NANO)} is leased to others")
    return LostLeases(sum(money for money, _ in lost), "; ".join(clauses))


def _describe(money: int, node_id: str, member: Member | None) -> str:
    name = node_id[:8] if member is None else member.name
    lease = f"{dollars(money / NANO)} is leased to {name}, which stopped responding"
    if member is None:
        return f"{lease}, and is lost unless that node returns"
    if member.diskless:
        return f"{lease}, and is lost if that command or node was killed"
    return f"{lease}, until you restart or reconnect that node"
