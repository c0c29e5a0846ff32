"""The release tag and its compatibility across releases."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from meshnode.cluster.membership.messages import Alive, Load, encode
from meshnode.cluster.membership.release_info import TAG, About, read_about
from meshnode.cluster.membership.settings import LAN
from meshnode.cluster.membership.swim import Swim
from tests.simulation.membership import make_record


@pytest.mark.parametrize(
    "about",
    [
        About("0.1.0"),
        About("0.2.0", 3),
        About("0.3.0", 3, direct_links=True),
        About("0.2.0", 3, "5be0c1d2a9f4"),
        About("0.3.0", 3, "5be0c1d2a9f4", "c0ffee"),
        About("0.3.0", 3, "", "?"),
        About("0.3.0", 3, "", "", 8),
    ],
)
def test_release_info_round_trips(about: About) -> None:
    text = about.within({})[TAG]
    assert read_about(text) == about
    release, _, *rest = text.split(" ")  # as parsed by a release without state backends
    assert (release, rest[0] if rest else "") == (about.release, about.app)


def test_unknown_trailing_fields_are_ignored() -> None:
    assert read_about("9.9 12 app home more of it") == About("9.9", 12, "app", "home")
    assert read_about("") == About()


def test_initial_slots_apply_until_a_load_report_arrives() -> None:
    record = make_record("b")
    record = replace(record, tags=About(slots=8).within(record.tags))
    swim = Swim(make_record("a"), LAN, random.Random(1))
    swim.hear(encode(Alive(record)))
    told = swim.member(record.node_id)
    assert told is not None
    assert (told.slots, told.busy) == (8, 0)
    swim.hear(encode(Load(record.node_id, record.started, 0, 0)))
    told = swim.member(record.node_id)
    assert told is not None
    assert told.slots == 0
