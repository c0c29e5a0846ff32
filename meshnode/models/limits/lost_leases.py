"""Finds the part of a budget that is leased to nodes which have stopped reporting, for reports and errors."""

from __future__ import annotations

from typing import NamedTuple

from consensus.machines.ledger import NANO, SILENT_MS, Period
from meshnode.core.text.money import dollars
from meshnode.mesh import Mesh

MAX_NAMES = 3


class LostLeases(NamedTuple):
    """The unspent leases of unresponsive nodes. money: their sum in nanodollars."""

    money: int
    nodes: list[str]

    def describe(self) -> str:
        """Return a clause about the amount, and whether it can be recovered."""
        names = ", ".join(self.nodes[:MAX_NAMES])
        if len(self.nodes) > MAX_NAMES:
            names += " and others"
        recovery = "restarting a node returns its lease, but that of a killed command is lost"
        return f"{dollars(self.money / NANO)} is leased to {names}, which stopped responding ({recovery})"


def lost_leases(mesh: Mesh, period: Period) -> LostLeases | None:
    """Return the lost leases of a budget period, or None if it has none.

    Log time stands still in an idle mesh, so a lease also counts once membership has given up on its holder.
    """
    silent_ms = mesh.state.machine.log_ms - SILENT_MS
    members = {one.node_id: one for one in mesh.members()}
    money = 0
    names = []
    for node_id, lease in period.purses.items():
        member = members.get(node_id)
        is_present = member is not None and member.state in ("alive", "suspect")
        if lease.held == lease.spent or node_id == mesh.me.node_id or (is_present and lease.heard_ms >= silent_ms):
            continue
        money += lease.held - lease.spent
        names.append(node_id[:8] if member is None else member.name)
    return LostLeases(money, sorted(names)) if money else None
