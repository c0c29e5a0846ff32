"""A node's advertised release, state format, app version, state backend, initial slot count and host traits.

These are sent as one tag of the record, such as "0.9.0 8 5be0c1d2a9f4  8  aezvis4". New record fields would break
signatures, because a node drops unknown fields before verifying. New values are appended, and unparsable ones are
treated as absent.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

import msgspec

from consensus.machines.formats import FIRST
from meshnode.mesh import VoterMode

TAG = "meshnode.release"
PROGRAMS_TAG = "meshnode.programs"  # see `program_lists`
#: Each release raises this by one, and refuses members that are more than one below it (`old_members`).
PROTOCOL_LEVEL = 5
PREVIOUS_RELEASE = "0.9.0"  # which has the level before that
_UNTAGGED_RELEASE = "0.1.0"  # the release that sends no tag
_MAX_TAG_LENGTH = 64
_DIGEST_LENGTH = 6
_DIRECT_LINKS = "d"
# The seventh field has a letter for the voter mode, and one for each trait that applies. Its digits are the protocol
# level.
_VOTER_LETTERS: dict[VoterMode, str] = {"auto": "a", "always": "y", "never": "n"}
_TRAIT_LETTERS = {
    "battery": "b",
    "batch_job": "j",
    "diskless": "m",
    "outbound_only": "o",
    "default_cache": "c",
    "retiring": "r",
    "accepts_apps": "x",
}
_FOR_PREVIOUS_RELEASE = "ezvi"  # without these letters, 0.9.0 withholds features from a node
NOT_REACHED = "?"  # an external state backend that this node has not reached yet


def is_too_old(level: int, own_level: int) -> bool:
    """Return whether a member's protocol level is from before the release that precedes `own_level`."""
    return level < own_level - 1


class ReleaseInfo(msgspec.Struct, frozen=True):
    """The parsed release tag.

    format: the newest supported state machine format. app: the app's digest, if any. home: see `meshnode.mesh.Member`.
    slots: used until a load report arrives; those can be missed when hundreds of nodes join together, whereas records
    reach everyone. offers_digest: see `meshnode.mesh.Member`.
    """

    release: str = _UNTAGGED_RELEASE
    format: int = FIRST
    app: str = ""
    home: str = ""
    slots: int = 0
    direct_links: bool = False
    voter: VoterMode = "auto"
    battery: bool = False
    batch_job: bool = False
    diskless: bool = False
    outbound_only: bool = False
    accepts_apps: bool = False
    default_cache: bool = False
    retiring: bool = False
    offers_digest: str = ""
    protocol_level: int = 0

    def add_to(self, tags: Mapping[str, str]) -> dict[str, str]:
        """Return `tags` with the release tag added."""
        text = f"{self.release} {self.format} {self.app} {self.home} {self.slots or ''}"
        letters = _VOTER_LETTERS[self.voter] + _FOR_PREVIOUS_RELEASE
        letters += "".join(letter for trait, letter in _TRAIT_LETTERS.items() if getattr(self, trait))
        if not self.accepts_apps:
            letters += "s"  # with neither this nor "x", 0.9.0 takes the node for one that knows no jobs
        text += f" {_DIRECT_LINKS if self.direct_links else ''} {letters}{self.protocol_level or ''}"
        if len(text) + 1 + len(self.offers_digest) <= _MAX_TAG_LENGTH:  # a longer tag would be ignored altogether
            text += f" {self.offers_digest}"
        return {**tags, TAG: text.rstrip()}


@lru_cache(maxsize=4096)
def parse_release_info(text: str) -> ReleaseInfo:
    """Parse a release tag. An empty string gives the defaults."""
    release, *rest = text.split(" ") if 0 < len(text) <= _MAX_TAG_LENGTH and text.isprintable() else [""]
    known = rest[0] if rest else ""
    understood = int(known) if known.isascii() and known.isdecimal() else FIRST
    app, home, slots, links, letters, offers_digest = (*rest[1:7], *[""] * 6)[:6]
    counted = int(slots) if slots.isascii() and slots.isdecimal() else 0
    return ReleaseInfo(
        release or _UNTAGGED_RELEASE,
        max(FIRST, understood),
        app,
        home,
        counted,
        links == _DIRECT_LINKS,
        next((mode for mode, letter in _VOTER_LETTERS.items() if letter in letters), "auto"),
        **{trait: letter in letters for trait, letter in _TRAIT_LETTERS.items()},
        offers_digest=offers_digest if len(offers_digest) == _DIGEST_LENGTH else "",
        protocol_level=int("".join(letter for letter in letters if letter in "0123456789") or 0),
    )


def user_tags(tags: Mapping[str, str]) -> Mapping[str, str]:
    """Return only the user-defined tags."""
    return {name: value for name, value in tags.items() if name not in (TAG, PROGRAMS_TAG)} if TAG in tags else tags
