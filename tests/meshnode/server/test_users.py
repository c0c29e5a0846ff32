"""A user's limits and permissions hold on every path: any spelling, the default for each user, and program calls."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest

import meshnode
from meshnode import Node
from meshnode.models.middleware.throttle import Throttle
from meshnode.storage import default_url, open_runs
from tests.meshnode.gateway.team import CHAT, SHARED, Team
from tests.meshnode.models.stub import Stub, completion, raw, whole
from tests.meshnode.nodes import sees_voters
from tests.support.waiting import until

app = meshnode.App()
started: list[str] = []


@app.program("echo")
def echo() -> Any:
    return lambda inputs: {"inputs": sorted(inputs)}


@app.program("waits")
def waits() -> Any:
    async def run(inputs: Any, session: Any) -> Any:
        started.append(session.user)
        await asyncio.Event().wait()

    return run


@app.program("chats")
def chats() -> Any:
    return lambda inputs, session: {"answer": session.models.chat("m", "hi").text}


class Users(Team):
    """A team whose model "paid" costs a dollar for each request."""

    async def paid_node(self, **settings: Any) -> Node:
        started.clear()
        price = {"base": self.stub.base, "price_input": 0, "price_output": 1e6}
        return await self.node(models={"paid": price}, app=app, **settings)

    async def paid(self, node: Node, key: str, attempts: int = 4) -> int:
        """Return how many of several requests are served."""
        body = {**CHAT, "model": "paid", "max_tokens": 1}
        responses = [await self.send(node, "/v1/chat/completions", body, key) for _ in range(attempts)]
        assert {response.status_code for response in responses} <= {200, 402}
        return sum(response.status_code == 200 for response in responses)

    async def limit(self, node: Node, user: str, **rules: Any) -> None:
        response = await self.send(node, "/models/limits", {"user": user, **rules})
        assert response.status_code == 200, response.text


@pytest.fixture
async def team(tmp_path: Path) -> AsyncIterator[Users]:
    reply = {"choices": [], "usage": {"prompt_tokens": 1, "completion_tokens": 1}}
    async with Stub(whole(200, reply)) as stub, httpx.AsyncClient(timeout=60, verify=False) as client:
        team = Users(tmp_path, stub, client)
        yield team
        await team.close()


async def test_limits_and_spend_ignore_the_case_of_a_name(team: Users) -> None:
    node = await team.paid_node(limits={"user": {"Intern": {"budget_usd": 2}}})
    await team.limit(node, "Support", budget=2)
    assert await team.paid(node, await team.add(node, "intern")) == 2
    assert await team.paid(node, await team.add(node, "support"), 1) == 1
    assert await team.paid(node, f"{SHARED}/user=SUPPORT") == 1
    spent = (await team.send(node, "/models/spent?by=user&only=Support")).json()
    assert [row["usd"] for row in spent] == [2]
    await team.limit(node, "support", end=True)
    assert await team.paid(node, f"{SHARED}/user=SUPPORT") == 4


async def test_the_default_limits_each_user_separately(team: Users) -> None:
    node = await team.paid_node(limits={"user": {"*": {"budget_usd": 2}}})
    alice, bob, carol = [await team.add(node, name) for name in ("alice", "bob", "carol")]
    await team.limit(node, "bob", budget=3)
    await team.limit(node, "carol", requests=1000)
    assert [await team.paid(node, key) for key in (alice, bob, carol, SHARED)] == [2, 3, 2, 4]
    refusal = await team.send(node, "/v1/chat/completions", {**CHAT, "model": "paid", "max_tokens": 1}, alice)
    assert "--user alice --budget" in refusal.text
    await team.limit(node, "*", budget=3)
    assert await team.paid(node, alice) == 1, "what was spent still counts"


async def test_ending_the_default_removes_its_copies(team: Users) -> None:
    node = await team.paid_node()
    await team.limit(node, "*", budget=1)
    assert await team.paid(node, f"{SHARED}/user=alice") == 1
    await team.limit(node, "*", end=True)
    assert (await team.send(node, "/models/limits")).json()["limits"] == []


async def test_an_unknown_user_is_refused_only_where_users_have_budgets(team: Users) -> None:
    node, unknown = await team.paid_node(), f"{SHARED}/user=%3F"
    await team.limit(node, "alice", requests=1000)
    assert await team.paid(node, unknown, 1) == 1
    await team.limit(node, "alice", budget=100)
    assert await team.paid(node, unknown, 1) == 0


async def test_a_key_can_be_limited_to_programs(team: Users) -> None:
    node = await team.paid_node()
    key = await team.add(node, "shop", programs=["echo"])
    assert [(await team.send(node, f"/programs/{name}", {}, key)).status_code for name in ("echo", "waits")] == [
        200,
        403,
    ]
    for model in ("m", "program echo"):
        assert (await team.send(node, "/v1/chat/completions", {**CHAT, "model": model}, key)).status_code in (403, 404)
    [listed] = (await team.send(node, "/models/keys")).json()
    assert (listed["models"], listed["programs"]) == ([], ["echo"])


async def test_only_the_node_token_may_send_the_internal_dspy_call(team: Users) -> None:
    node = await team.paid_node()
    keys = await team.add(node, "alice"), SHARED, node.token
    responses = [await team.send(node, "/programs/echo", {"mesh.dspy.call": {}}, key) for key in keys]
    assert [response.status_code for response in responses] == [400, 400, 200]


async def test_revocation_ends_a_users_program_calls(team: Users) -> None:
    node = await team.paid_node()
    call = asyncio.create_task(team.send(node, "/programs/waits", {}, await team.add(node, "alice")))
    await until(lambda: started == ["alice"], "the call")
    await team.send(node, "/models/keys/revoke", {"name": "alice"})
    assert (await call).status_code == 401


async def test_revocation_ends_requests_that_wait_for_a_limit(team: Users) -> None:
    node = await team.paid_node()
    key = await team.add(node, "alice")
    await team.limit(node, "alice", requests=1)
    assert await team.paid(node, key, 1) == 1
    queued = asyncio.create_task(team.send(node, "/v1/chat/completions", CHAT, key))
    await until(node.models.limits.waiting, "a queued request")
    await team.send(node, "/models/keys/revoke", {"name": "alice"})
    assert "revoked" in (await queued).text
    await until(lambda: not node.models.limits.waiting(), "an empty queue")


@pytest.mark.slow
async def test_revocation_ends_the_queued_requests_of_a_program_call(team: Users) -> None:
    node = await team.paid_node(workers=1)
    key = await team.add(node, "alice")
    await team.limit(node, "alice", requests=1)
    assert await team.paid(node, key, 1) == 1
    call = asyncio.create_task(team.send(node, "/programs/chats", {}, key))
    await until(node.models.limits.waiting, "a queued request")
    await team.send(node, "/models/keys/revoke", {"name": "alice"})
    assert (await call).status_code == 401
    await until(lambda: not node.models.limits.waiting(), "an empty queue")
    assert len(team.stub.asked) == 1


@pytest.mark.parametrize("is_remote", [False, True])
async def test_revocation_ends_requests_that_wait_for_a_slot(
    team: Users, is_remote: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    throttles: list[Throttle] = []
    wait = Throttle.wait
    monkeypatch.setattr(Throttle, "wait", lambda self, *args, **kw: throttles.append(self) or wait(self, *args, **kw))
    host = await team.node(
        models={"paid": {"base": team.stub.base, "parallel": 1, "price_input": 1, "price_output": 1}}
    )
    node = await team.node("b") if is_remote else host
    await until(lambda: any(offer.model == "paid" for _, offer in node.models.offers()), "the model")
    alice, bob = await team.add(node, "alice"), await team.add(node, "bob")
    finish = asyncio.Event()

    async def held(*request: Any) -> None:
        await finish.wait()
        await completion("hello")(*request)

    def send(key: str, text: str) -> asyncio.Task[httpx.Response]:
        body = {"model": "paid", "messages": [{"role": "user", "content": text}]}
        return asyncio.create_task(team.send(node, "/v1/chat/completions", body, key))

    team.stub.answer_by(held)
    running = send(bob, "first")
    await until(lambda: team.stub.in_flight, "the slot to be taken")
    revoked, queued = send(alice, "revoked"), send(bob, "second")
    await until(lambda: throttles and throttles[-1].waiting == 2, "two queued requests")
    await team.send(node, "/models/keys/revoke", {"name": "alice"})
    assert (await revoked).status_code == 401
    await until(lambda: throttles[-1].waiting == 1, "the request to leave the queue")
    finish.set()
    assert [(await one).status_code for one in (running, queued)] == [200, 200]
    assert [one.json["messages"][0]["content"] for one in team.stub.asked] == ["first", "second"]


async def test_revocation_ends_requests_that_wait_for_a_retry(team: Users) -> None:
    node = await team.paid_node()
    team.stub.answer_by(raw(b"HTTP/1.1 429 Too Many Requests\r\nretry-after: 20\r\ncontent-length: 2\r\n\r\n{}"))
    waiting = asyncio.create_task(team.send(node, "/v1/chat/completions", CHAT, await team.add(node, "alice")))
    await until(lambda: team.stub.asked, "the first attempt")
    await team.send(node, "/models/keys/revoke", {"name": "alice"})
    assert ((await waiting).status_code, len(team.stub.asked)) == (401, 1)


async def get_as_nobody(address: str, path: str) -> bytes:
    """Send a GET as another Unix user, and return the raw response."""
    request = f"GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"
    script = f'exec 3<>/dev/tcp/{address.replace(":", "/")}; printf "$0" >&3; cat <&3'
    client = await asyncio.to_thread(
        subprocess.run, ["bash", "-c", script, request], user=65534, cwd="/", capture_output=True, check=True
    )
    return client.stdout


@pytest.mark.parametrize("http_read", ["token", "open"])
async def test_loopback_does_not_make_a_client_the_owner(
    team: Users, http_read: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{tmp_path}/runs.db")
    store = open_runs(default_url())
    store.create_run("qa", settings={"mesh": "another"}, run_id=(run := f"private-{http_read}"))
    store.close()
    node = await team.start("a", http=True, http_read=http_read, http_hosts=("llm.example.com",))

    async def sees(key: str | None, host: str) -> bool:
        headers = {"host": host, **({"authorization": f"Bearer {key}"} if key else {})}
        return run in (await team.client.get(f"http://{node.ready['http']}/data/runs", headers=headers)).text

    await until(lambda: node.mesh.state.freshness.is_known)
    assert not await sees(None, "localhost")
    assert not await sees(None, "llm.example.com")
    if sys.platform == "linux" and os.geteuid() == 0:
        response = await get_as_nobody(node.ready["http"], "/data/runs")
        assert response.startswith(b"HTTP/1.1 200" if http_read == "open" else b"HTTP/1.1 401")
        assert run.encode() not in response

    reader = await team.add(node, "reader", read=True)
    assert await sees(node.token, "localhost")
    for key, host in ((reader, "localhost"), (reader, "llm.example.com"), (None, "localhost")):
        assert not await sees(key, host)


async def test_a_revocation_names_the_nodes_that_it_could_not_reach(team: Users) -> None:
    node, *_ = [await team.node(name, gossip_profile="lan") for name in "abc"]
    await sees_voters(node, 3)
    for name in ("alice", "bob"):
        await team.add(node, name)
    assert (await team.send(node, "/models/keys/revoke", {"name": "alice"})).json()["unreached"] == []
    await team.crash("c")
    await team.elected()
    assert (await team.send(node, "/models/keys/revoke", {"name": "bob"})).json()["unreached"] == ["c"]

    await team.add(node, "carol")
    successor = await team.node("c", gossip_profile="lan")
    await until(lambda: successor.node_id in [one.node_id for one in node.members()], "the successor")
    assert (await team.send(node, "/models/keys/revoke", {"name": "carol"})).json()["unreached"] == ["the former c"]
