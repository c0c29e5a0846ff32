"""`request_all` separates replies from routine errors, and hides no bug."""

from types import SimpleNamespace

import pytest

from meshnode.core.fan_out import request_all
from meshnode.errors import Unreachable


def mesh_with(outcomes, calls):
    async def request(peer, message, *, timeout_s):
        calls.append((peer, message, timeout_s))
        if isinstance(outcomes[peer], Exception):
            raise outcomes[peer]
        return outcomes[peer]

    return SimpleNamespace(request=request)


async def test_each_peer_is_called_once_and_has_a_reply_or_an_error():
    down, calls = Unreachable("down"), []
    responses = await request_all(mesh_with({"a": None, "b": down, "c": 3}, calls), iter("cbac"), "ping", timeout_s=2)
    assert list(responses.replies.items()) == [("c", 3), ("a", None)]
    assert responses.errors == {"b": down}
    assert calls == [(peer, "ping", 2) for peer in "cba"]


async def test_any_other_exception_is_raised():
    with pytest.raises(KeyError):
        await request_all(mesh_with({"a": 1, "b": KeyError("bug")}, []), "ab", "ping", timeout_s=2)
