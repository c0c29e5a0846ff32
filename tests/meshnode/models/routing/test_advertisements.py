"""Encoding of model advertisements, and the unknown-model error."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from meshnode.cluster.membership.user_events import EVENT_BYTES
from meshnode.models.routing.advertisements import Offer, no_such_model, pack_offers, unpack_offers

names = st.text("aß語😀-:/", min_size=1, max_size=64)


@given(st.lists(st.builds(Offer, names, st.integers(0, 2**60), places=st.integers(1, 10**6)), max_size=60))
def test_offers_round_trip_within_the_event_size(offers: list[Offer]) -> None:
    payloads = list(pack_offers(offers))
    assert all(len(payload) <= EVENT_BYTES for payload in payloads)
    assert [offer for payload in payloads for offer in unpack_offers(payload)] == offers


def test_unknown_model_error_lists_available_models() -> None:
    names = [f"m{number:02}" for number in range(22)]
    message = str(no_such_model("m0", names))
    assert "did you mean 'm20'?" in message
    assert message.endswith("m18, m19, and 2 more: `meshnode models` lists them")
    assert str(no_such_model("fsat", ["fast"])).endswith("did you mean 'fast'? available: fast")
