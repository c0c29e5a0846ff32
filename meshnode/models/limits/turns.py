"""Orders requests that have waited long for tokens across nodes, so that small requests cannot starve a large one.

Such a request draws a ticket, as in Lamport's bakery algorithm, and its node announces it to the others. They stop
leasing tokens from that account until the ticket is withdrawn or expires. Tickets are advisory and not replicated: a
lost message affects fairness, never a limit. No I/O.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

TICKET_AFTER_S = 5.0  # time at the head of a queue after which a request draws a ticket
TICKET_S = 4.0  # lifetime of an announcement, which is repeated with every lease request


class TicketQueue:
    """The tickets known to one node. own: its lowest ticket by account."""

    def __init__(self, node: str) -> None:
        self.own: dict[str, int] = {}
        self._node = node
        self._highest = 0
        self._peers: dict[str, tuple[Mapping[str, int], float]] = {}  # tickets and their expiry time, by node
        self._has_announced = False

    def draw(self) -> int:
        """Return a ticket behind all known ones."""
        self._highest += 1
        return self._highest

    def announcement(self) -> dict[str, int] | None:
        """Return the tickets to send to other nodes, or None if no ticket needs renewing or withdrawing."""
        is_due, self._has_announced = self._has_announced or bool(self.own), bool(self.own)
        return dict(self.own) if is_due else None

    def receive(self, now_s: float, node: str, tickets: Mapping[str, int]) -> None:
        """Replace another node's tickets."""
        self._peers[node] = tickets, now_s + TICKET_S
        self._peers = {peer: one for peer, one in self._peers.items() if one[0] and now_s < one[1]}
        self._highest = max([self._highest, *tickets.values()])

    def must_yield(self, now_s: float, account: str) -> bool:
        """Return whether another node is ahead in the account's queue."""
        own = self.own.get(account, math.inf), self._node
        return any(
            now_s < expires_s and account in tickets and (tickets[account], node) < own
            for node, (tickets, expires_s) in self._peers.items()
        )
