"""Gossip sizes and timings, grouped into profiles.

They are based on memberlist's LAN, WAN and local configurations. Comments explain each deviation.
"""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec.structs import replace

from meshnode.mesh import MemberState, Role

CLIENT_RETENTION_DIVISOR = 12  # clients are retained for this many times less than nodes


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """A gossip profile. Fields ending in `_ticks` count ticks of `tick_s` seconds.

    probe_*       one probe per interval; after the timeout, `indirect_probes` peers try until the interval ends
    suspicion_*   see `suspicion`
    buddies       average number of members that notify a suspect by ping; 0 is plain SWIM
    health_max    maximum local health multiplier (Lifeguard); 0 disables it
    gossip_*      updates go to `gossip_fanout` members per interval; see `MemberView.retransmissions`
    push_pull_*   state exchange with a random member; backs off from min to interval while nothing changes
    retry_*       pings to dead members; see `dead_retries`
    *_kept_*      retention of dead and departed members
    load_*        minimum interval between load reports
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
    dead_kept_ticks: int
    left_kept_ticks: int
    load_interval_ticks: int

    def retention_ticks(self, state: MemberState, role: Role) -> int | None:
        """Return how long a member in this state is retained, or None for no limit.

        Clients are removed sooner. Every CLI command that joins is one, so there may be thousands a day, and each
        joiner would have to verify them all. After a few minutes no stale claim about a client is still circulating.
        """
        retention = {"dead": self.dead_kept_ticks, "left": self.left_kept_ticks}.get(state)
        return retention if retention is None or role == "node" else retention // CLIENT_RETENTION_DIVISOR


LAN = Settings(
    tick_s=0.1,
    probe_interval_ticks=10,
    probe_timeout_ticks=5,
    gossip_interval_ticks=2,
    push_pull_min_ticks=5,
    push_pull_interval_ticks=300,
    retry_interval_ticks=50,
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
    dead_kept_ticks=24 * 14_400,
    left_kept_ticks=14_400,
    load_interval_ticks=8,
)
#: For one machine and for tests: four times as fast as LAN. memberlist's local profile keeps the LAN probe rate.
LOCAL = replace(
    LAN,
    tick_s=0.025,
    suspicion_multiplier=6,  # stalls on a busy test machine exceed network delays
    dead_kept_ticks=24 * 144_000,
    left_kept_ticks=144_000,
)
PROFILES: dict[Literal["lan", "wan", "local"], Settings] = {"lan": LAN, "wan": WAN, "local": LOCAL}
