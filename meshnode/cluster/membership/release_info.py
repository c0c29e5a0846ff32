"""What a node tells of its software: its release, what it understands of the shared state, which app it runs, where it
keeps shared variables, and how many tasks it ran at once when it joined.

It travels among the record's tags, as one text: "0.2.0 3 5be0c1d2a9f4  8". A record is signed whole, and a node of the
first release drops fields that it doesn't know before it checks the signature: there, this is a tag like any other, and
a node without it is of that release. The text grows at its end; what a node can't read of it counts as not told.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

import msgspec

from consensus.machines.formats import FIRST

TAG = "meshnode.release"
_SILENT = "0.1.0"  # the release that tells nothing
_LONGEST = 64
_DIRECT_LINKS = "d"
NOT_REACHED = "?"  # a home that is not the mesh, and of which this node does not know more yet


class About(msgspec.Struct, frozen=True):
    """`format`: the newest of the replicated machine that it understands. app: a digest; empty: it runs none.

    home: as in `meshnode.mesh.Member`. slots: they count until the load is heard. That changes all the time, so it is
    gossiped only, and where hundreds join at once many miss some; a record reaches all.
    """

    release: str = _SILENT
    format: int = FIRST
    app: str = ""
    home: str = ""
    slots: int = 0
    direct_links: bool = False

    def within(self, tags: Mapping[str, str]) -> dict[str, str]:
        """These tags, and this among them."""
        text = f"{self.release} {self.format} {self.app} {self.home} {self.slots or ''}"
        if self.direct_links:
            text += f" {_DIRECT_LINKS}"
        return {**tags, TAG: text.rstrip()}


@lru_cache(maxsize=1024)
def read_about(text: str) -> About:
    """What stands in the tag; empty: it has none."""
    release, *rest = text.split(" ") if 0 < len(text) <= _LONGEST and text.isprintable() else [""]
    known = rest[0] if rest else ""
    understood = int(known) if known.isascii() and known.isdecimal() else FIRST
    app, home, slots = (*rest[1:4], "", "", "")[:3]
    counted = int(slots) if slots.isascii() and slots.isdecimal() else 0
    return About(release or _SILENT, max(FIRST, understood), app, home, counted, rest[4:5] == [_DIRECT_LINKS])


def without_about(tags: Mapping[str, str]) -> Mapping[str, str]:
    """The tags that a person gave the node."""
    return {name: value for name, value in tags.items() if name != TAG} if TAG in tags else tags
