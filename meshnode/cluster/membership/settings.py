"""Gossip's sizes and times, in ticks, and the profiles they come in.

The starting point is memberlist's LAN, WAN and local configuration. Where a figure differs, its line says why.
"""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec.structs import replace

from meshnode.mesh import MemberState, Role

CLIENTS_LESS = 12  # by so much a client is forgotten sooner than a node


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """One profile. A tick lasts `tick_s` seconds; everything that ends in `_ticks` is counted in them.

    probe_*: one member is probed each interval; an answer is awaited for the timeout, then `indirect_probes` others
    are asked, until the interval ends. suspicion_*: see `suspicion`. buddies: how many members, on average, ping a
    suspect when they hear of it, and tell it so (0: nobody, plain SWIM). health_max: how far an unhealthy node
    stretches its probes (Lifeguard); 0: never. gossip_*: what is new goes to `gossip_fanout` members each interval,
    each update `retransmit_multiplier * (2 + digits of N)` times: with memberlist's 4 * digits, a fifth of all updates
    misses a node of 9 at 25 % loss, until states are exchanged. push_pull_*: state exchange with one random
    member; the pause doubles from min to interval while nothing new comes of it. retry_*: pings to the dead, in
    case they came back; doubled up to the maximum. dead_kept_*, left_kept_*: after that a member is forgotten.
    load_*: how often a node may gossip its load.
    """

    tick_s: float
    probe_interval_ticks: int
    probe_timeout_ticks: int
    indirect_probes: int = 3
    suspicion_multiplier: int = 4
    suspicion_max_factor: int = 6
    buddies: int = 12
    health_max: int = 8
    gossip_interval_ticks: int
    gossip_fanout: int = 3
    retransmit_multiplier: int = 4
    push_pull_min_ticks: int
    push_pull_interval_ticks: int
    retry_interval_ticks: int
    retry_max_ticks: int
    dead_kept_ticks: int
    left_kept_ticks: int
    load_interval_ticks: int

    def kept_ticks(self, state: MemberState, role: Role) -> int | None:
        """How long a member in this state is remembered; None: while it is in it.

        Each command that joins is a client, so thousands may come and go in a day: all who join would hear of them, and
        check what they signed. After minutes no news of a client is on its way that this would have to outrank.
        """
        kept = {"dead": self.dead_kept_ticks, "left": self.left_kept_ticks}.get(state)
        return kept if kept is None or role == "node" else kept // CLIENTS_LESS


LAN = Settings(
    tick_s=0.1,
    probe_interval_ticks=10,
    probe_timeout_ticks=5,
    gossip_interval_ticks=2,
    push_pull_min_ticks=5,
    push_pull_interval_ticks=300,
    retry_interval_ticks=50,
    retry_max_ticks=600,
    dead_kept_ticks=24 * 36_000,
    left_kept_ticks=36_000,
    load_interval_ticks=10,
)
WAN = replace(
    LAN,
    tick_s=0.25,
    probe_interval_ticks=20,
    probe_timeout_ticks=12,
    suspicion_multiplier=6,
    gossip_interval_ticks=2,
    gossip_fanout=4,
    push_pull_min_ticks=4,
    push_pull_interval_ticks=240,
    retry_interval_ticks=40,
    retry_max_ticks=480,
    dead_kept_ticks=24 * 14_400,
    left_kept_ticks=14_400,
    load_interval_ticks=8,
)
#: One machine, and tests: four times as fast as LAN. memberlist's local profile probes as seldom as its LAN profile.
LOCAL = replace(
    LAN,
    tick_s=0.025,
    suspicion_multiplier=6,  # a busy test machine holds a process up for longer than a network does
    dead_kept_ticks=24 * 144_000,
    left_kept_ticks=144_000,
)
PROFILES: dict[Literal["lan", "wan", "local"], Settings] = {"lan": LAN, "wan": WAN, "local": LOCAL}
