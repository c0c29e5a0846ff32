"""Suspicion timeouts (Lifeguard, Dadgar et al. 2018, §IV-B: dogpile-aware suspicion).

A single accuser may itself be slow, so an unconfirmed suspicion has a long timeout. It shrinks logarithmically with
each confirmation:

    timeout = max - (max - min) * log(confirmations + 1) / log(expected + 1),   never below min

`min` grows with the logarithm of the mesh size, like the time a refutation needs to spread.

Every member processes each suspicion and refutation, so in a large, CPU-starved mesh false suspicions cause more of
them. There, an unresponsive member is probed again before the suspicion is gossiped. This takes up to half of `min` and
counts towards it.

A peer's report that its own suspicion has expired ends ours early, unless that peer is the only accuser. The member
still gets most of the time that it would have had to refute a confirmed suspicion.
"""

from __future__ import annotations

import math

from meshnode.cluster.membership.settings import Settings


class Suspicion:
    """One suspected member, at one incarnation. Times are ticks."""

    __slots__ = (
        "_expected",
        "_max",
        "_min",
        "_reported",
        "_reporters",
        "accusers",
        "incarnation",
        "is_local",
        "started",
    )

    def __init__(self, settings: Settings, *, members: int, incarnation: int, accuser: str, started: int) -> None:
        """`members` counts all alive or suspect members, including this node and the suspect."""
        self.incarnation = incarnation
        self.started = started
        self.accusers = {accuser}
        self.is_local = False  # only the suspect is notified
        self._min, self._max = suspicion_ticks(settings, members)
        self._reporters: set[str] = set()
        public = self._min - reprobes_before_suspicion(settings, members) * settings.probe_interval_ticks
        self._reported = public * 3 // 4  # the rest allows for gossip, which may have delayed the suspicion
        # Anyone but the suspect and the first accuser can confirm.
        self._expected = max(0, min(settings.suspicion_multiplier - 2, members - 2))
        if settings.suspicion_max_factor <= 1:
            self._expected = 0

    def confirm(self, accuser: str) -> bool:
        """Add an accuser. Return whether the confirmation is new and should be gossiped."""
        if accuser in self.accusers or self.is_confirmed:
            return False
        self.accusers.add(accuser)
        return True

    def confirm_by_witness(self) -> None:
        """Expect no more confirmations. After a mass failure, too few members may be left to send them."""
        self._expected = 0

    @property
    def is_confirmed(self) -> bool:
        """Whether all expected confirmations have arrived."""
        return len(self.accusers) > self._expected

    def report_death(self, accuser: str) -> None:
        """Note that a peer has declared the member dead."""
        self._reporters.add(accuser)

    def deadline(self) -> int:
        """The tick at which the member counts as dead, if nothing changes."""
        if self._reporters and len(self._reporters | self.accusers) > 1:
            return self.started + self._reported
        if self.is_confirmed:
            return self.started + self._min
        share = math.log(len(self.accusers)) / math.log(self._expected + 1)
        return self.started + max(self._min, round(self._max - (self._max - self._min) * share))


def suspicion_ticks(settings: Settings, members: int) -> tuple[int, int]:
    """Return the minimum and maximum suspicion timeout.

    memberlist's factor is max(1, log10 N). Ours is max(1/2, log10(N/2)), so a small mesh detects a failure two seconds
    earlier. This is safe because members notify a suspect immediately (see `swim`).
    """
    factor = max(0.5, math.log10(max(members, 2) / 2))
    shortest = settings.suspicion_multiplier * factor * settings.probe_interval_ticks
    return round(shortest), round(shortest * settings.suspicion_max_factor)


def reprobes_before_suspicion(settings: Settings, members: int) -> int:
    """Return how many more times to probe an unresponsive member before gossiping a suspicion."""
    if members <= settings.buddies + 1 or not settings.buddies:
        return 0  # a small mesh would involve every member anyway
    return suspicion_ticks(settings, members)[0] // (2 * settings.probe_interval_ticks)
