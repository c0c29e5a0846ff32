"""Finds the other victims when many members fail together.

SWIM probes one member per interval, and relies on the other members for the rest. That is slow when most are gone. A
failed probe therefore starts a sweep, which runs one round per probe interval:

1. It pings a few more members, and a few more for each that does not respond. After a single failure it soon
   ends. After a mass failure it covers the mesh in a few rounds.
2. A member that responds promptly is a witness: it shows that this node's network works. Witnesses replace the random
   helpers of indirect probes, whose missing nacks would count against the local health.
3. A member that stays silent for several rounds is probed. If a witness cannot reach it either, it becomes a confirmed
   suspect, and is pinged with that claim until it refutes it or is declared dead.

Each survivor does this by itself, because gossip mostly goes to dead members then.

Dead members never respond, whereas packet loss and overload cause late or intermittent responses. A sweep that
receives many of those stops. A sweep without a witness accuses nobody, because this node may be cut off itself.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec

from meshnode.cluster.membership.local_health import LocalHealth
from meshnode.cluster.membership.member_table import MemberEntry
from meshnode.cluster.membership.member_view import MemberView
from meshnode.cluster.membership.messages import Ack
from meshnode.cluster.membership.settings import Settings
from meshnode.cluster.membership.suspicion import reprobes_before_suspicion
from meshnode.cluster.membership.timers import Timers

_FANOUT = 4  # members added for each one that does not respond
_FANOUT_WITH_WITNESS = 12
_BATCH_MAX = 64  # members added per round
_SILENT_ROUNDS_MIN = 4  # before a member is probed
_SILENT_MIN = 3  # silent members in a mass failure; as many more for each slow or lossy one
_PROBE_ROUNDS = 6  # further rounds in which a witness can confirm the failure
_RESTART_ROUNDS = 5  # until a new failure starts the sweep over
_COOLDOWN_ROUNDS = 15  # the same, after a sweep that was inconclusive
_LOSS_MEMORY_ROUNDS = 60


class _Pending(msgspec.Struct):
    member: MemberEntry
    pings: dict[int, int] = {}  # sequence number -> tick
    rounds: int = 0
    has_responded: bool = False  # to another ping; until the next round, it can still become a witness


class Sweep:
    """One node's sweep. `ping(member)` returns the ping's sequence number; `probe(member)` involves the witnesses."""

    def __init__(
        self,
        view: MemberView,
        settings: Settings,
        timers: Timers,
        health: LocalHealth,
        rng: random.Random,
        *,
        ping: Callable[[MemberEntry], int],
        probe: Callable[[MemberEntry], None],
    ) -> None:
        self._view = view
        self._settings = settings
        self._timers = timers
        self._health = health
        self._rng = rng
        self._ping = ping
        self._probe = probe
        self._began: int | None = None
        self._remaining: list[MemberEntry] = []
        self._allowance = 0  # how many of the remaining members may be added
        self._pending: dict[str, _Pending] = {}
        self._witnesses: list[MemberEntry] = []
        self._lossy = 0  # witnesses that missed a ping
        self._lossy_until = 0
        self._slow = 0  # responses that came late
        self._is_running = False
        self._is_mass_failure = False

    @property
    def has_seen_loss(self) -> bool:
        """Whether a live member has recently missed a sweep's ping."""
        return self._timers.now < self._lossy_until

    def on_failed_probe(self, target: MemberEntry) -> None:
        """Start or widen the sweep."""
        if target.record.node_id in self._pending:
            return
        if self._remaining and self.take_over(target):
            return  # starting over would skip some members of a large mesh
        rounds = _RESTART_ROUNDS if self._witnesses and self._is_reliable() else _COOLDOWN_ROUNDS
        if self._began is None or self._timers.now - self._began >= rounds * self._settings.probe_interval_ticks:
            self._began = self._timers.now
            self._remaining = self._view.table.shuffled(self._rng)
            self._allowance = 0
            self._witnesses = []
            self._lossy = 0
            self._slow = 0
        self._allowance += _FANOUT
        if not self._is_running:
            self._is_running = True
            # Under overload, the ack arrives in the meantime.
            self._timers.after(self._settings.probe_interval_ticks, self._run_round)

    def take_over(self, member: MemberEntry) -> bool:
        """Check this member next, if a mass failure is in progress. Return whether one is."""
        if not (self._is_running and self._is_mass_failure and self._is_reliable()):
            return False
        self._remaining.append(member)
        return True

    def on_ack(self, ack: Ack) -> None:
        """Note a member's response to any ping."""
        pending = self._pending.get(ack.source)
        if pending is None:
            return
        if ack.sequence not in pending.pings:
            pending.has_responded = True
            return
        del self._pending[ack.source]
        if self._timers.now - pending.pings[ack.sequence] > self._settings.probe_timeout_ticks:
            self.on_late_ack()
            return
        if not self._witnesses:
            self._allowance += _FANOUT_WITH_WITNESS  # the first few may all have survived by chance
        self._witnesses.append(pending.member)
        if len(pending.pings) > 1:
            self._lossy += 1
            self._lossy_until = self._timers.now + _LOSS_MEMORY_ROUNDS * self._settings.probe_interval_ticks

    def on_late_ack(self) -> None:
        """Note a sign of overload."""
        self._slow += 1

    def helpers(self, target: MemberEntry) -> list[MemberEntry]:
        """Choose the members that probe a target indirectly: witnesses during a sweep, or else any."""
        count = self._settings.indirect_probes
        if self._pending and self._is_reliable():
            witnesses = [known for known in self._witnesses if known.state == "alive" and known is not target]
            if witnesses:
                return self._rng.sample(witnesses, min(count, len(witnesses)))
        return self._view.table.sample(self._rng, count, without=target.record.node_id)

    def _is_reliable(self) -> bool:
        """Whether silence indicates a failure, rather than packet loss or overload."""
        tolerated = (len(self._witnesses) + 1) // 3
        return self._health.slowness == 1 and self._slow <= tolerated and self._lossy <= 1 + tolerated

    def _run_round(self) -> None:
        self._pending = {node_id: one for node_id, one in self._pending.items() if not one.has_responded}
        silent = sum(pending.rounds + 1 >= _SILENT_ROUNDS_MIN for pending in self._pending.values())
        needed = _SILENT_MIN * (1 + self._lossy + self._slow)
        self._is_mass_failure = bool(self._witnesses) and silent >= needed
        for node_id, pending in list(self._pending.items()):
            if not self._follow_up(pending):
                del self._pending[node_id]
        if self._is_reliable():
            self._add_batch()
        self._is_running = bool(self._pending) and not self._view.leaving
        if self._is_running:
            self._timers.after(self._settings.probe_interval_ticks, self._run_round)

    def _add_batch(self) -> None:
        if self._is_mass_failure:
            self._allowance = len(self._remaining)
        limit = len(self._pending) + min(self._allowance, _BATCH_MAX)
        while self._remaining and len(self._pending) < limit:
            member = self._remaining.pop()
            if member.position >= 0 and member.record.node_id not in self._pending:
                self._allowance -= 1
                pending = _Pending(member)
                self._pending[member.record.node_id] = pending
                self._send_ping(pending)

    def _send_ping(self, pending: _Pending) -> None:
        pending.pings[self._ping(pending.member)] = self._timers.now

    def _follow_up(self, pending: _Pending) -> bool:
        """Ping or probe a member that has not responded. Return whether to continue with it."""
        member = pending.member
        pending.rounds += 1
        if pending.rounds == 1:
            self._allowance += _FANOUT_WITH_WITNESS if self._witnesses else _FANOUT
        if self._view.is_confirmed_suspect(member):
            self._send_ping(pending)
            if self._lossy:
                self._probe(member)  # nobody else may notify it, so use every path
            return True
        if not self._is_reliable():
            return False
        silent_rounds = max(_SILENT_ROUNDS_MIN, reprobes_before_suspicion(self._settings, self._view.table.live + 1))
        if member.position < 0:
            return pending.rounds < 2 * (silent_rounds + _PROBE_ROUNDS)  # it still counts as silent
        if len(pending.pings) >= silent_rounds and self._is_mass_failure:
            self._probe(member)
        elif self._witnesses or pending.rounds % _SILENT_ROUNDS_MIN == 0:
            self._send_ping(pending)
        return pending.rounds < silent_rounds + _PROBE_ROUNDS
