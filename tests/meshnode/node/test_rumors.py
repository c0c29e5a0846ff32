"""Work in flight survives rumors about a peer whose connection responds."""

import asyncio

import meshnode
from meshnode.cluster.membership.failure_detector import Prober
from meshnode.cluster.membership.messages import Dead, Suspect, encode
from meshnode.cluster.membership.swim import Swim
from tests.support.internals import components_of
from tests.support.waiting import until


async def test_a_suspect_with_a_call_in_flight_is_asked_over_its_connection(nodes, monkeypatch):
    has_begun, may_finish = asyncio.Event(), asyncio.Event()

    @(app := meshnode.App()).handler("work")
    async def work(_args, _context):
        has_begun.set()
        await may_finish.wait()
        return "done"

    # As in a large mesh, where it is rarely this node's turn to probe that member or to gossip to it.
    monkeypatch.setattr(Prober, "probe_next", lambda _: 10)
    monkeypatch.setattr(Prober, "_on_suspected", lambda *_: None)
    caller = await nodes.start("a", insecure=1)  # the claims below have no signatures
    callee = await nodes.start("b", app=app, insecure=1)
    await until(lambda: len(caller.members()) == 2)
    call = asyncio.ensure_future(caller.call("b", "work", timeout_s=60))
    await has_begun.wait()
    membership = components_of(caller).membership
    monkeypatch.setattr(membership, "_send", lambda *_: None)
    monkeypatch.setattr(Swim, "answer_exchange", lambda swim, _: (swim.offer(), []))
    monkeypatch.setattr(Swim, "finish_exchange", lambda *_: [])
    accused = components_of(callee).membership.me
    for claim in Suspect(accused.node_id, accused.incarnation, "x"), Dead(accused.node_id, accused.incarnation, "y"):
        membership.submit_claim(encode(claim))
    assert caller.members()[1].state == "suspect"
    await until(lambda: caller.members()[1].state != "suspect")
    may_finish.set()
    assert await call == "done"
