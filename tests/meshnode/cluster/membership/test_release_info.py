"""The release tag and its compatibility across releases."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from meshnode.cluster.membership.messages import Alive, Load, encode
from meshnode.cluster.membership.release_info import TAG, ReleaseInfo, parse_release_info
from meshnode.cluster.membership.settings import LAN
from meshnode.cluster.membership.swim import Swim
from tests.simulation.membership import make_record


@pytest.mark.parametrize(
    "about",
    [
        ReleaseInfo("0.1.0"),
        ReleaseInfo("0.2.0", 3),
        ReleaseInfo("0.3.0", 3, direct_links=True),
        ReleaseInfo("0.2.0", 3, "5be0c1d2a9f4"),
        ReleaseInfo("0.3.0", 3, "5be0c1d2a9f4", "c0ffee"),
        ReleaseInfo("0.3.0", 3, "", "?"),
        ReleaseInfo("0.3.0", 3, "", "", 8),
        ReleaseInfo("0.3.0", 4, voter="never"),
        ReleaseInfo("0.3.0", 4, offers_digest="a+b/c9"),
        ReleaseInfo("0.3.0", 4, voter="always", battery=True, outbound_only=True),
        ReleaseInfo("0.3.0.dev12", 4, "5be0c1d2a9f4", "c0ffeec0ffee", 65536, True, "auto", True, True, True, True),
    ],
)
def test_release_info_round_trips(about: ReleaseInfo) -> None:
    text = about.add_to({})[TAG]
    assert parse_release_info(text) == about
    release, _, *rest = text.split(" ")  # as parsed by a release without state backends
    assert (release, rest[0] if rest else "") == (about.release, about.app)


def test_a_digest_that_would_make_the_tag_too_long_is_left_out() -> None:
    about = ReleaseInfo("0.3.0.dev123456789", 4, "5be0c1d2a9f4", "c0ffeec0ffee", 65536, True, "auto", True, True, True)
    assert parse_release_info(replace(about, offers_digest="a+b/c9").add_to({})[TAG]) == about


def test_unknown_trailing_fields_are_ignored() -> None:
    assert parse_release_info("9.9 12 app home more of ?! it") == ReleaseInfo("9.9", 12, "app", "home")
    assert parse_release_info("") == ReleaseInfo()


def test_initial_slots_apply_until_a_load_report_arrives() -> None:
    record = make_record("b")
    record = replace(record, tags=ReleaseInfo(slots=8).add_to(record.tags))
    swim = Swim(make_record("a"), LAN, random.Random(1))
    swim.submit_claim(encode(Alive(record)))
    member = swim.member(record.node_id)
    assert member is not None
    assert (member.slots, member.busy) == (8, 0)
    swim.submit_claim(encode(Load(record.node_id, record.started, 0, 0)))
    member = swim.member(record.node_id)
    assert member is not None
    assert member.slots == 0
