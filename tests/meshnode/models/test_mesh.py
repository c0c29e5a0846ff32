"""Model requests across real nodes, with servers that crash, hang and recover."""

from __future__ import annotations

import asyncio
import gc
import json
from pathlib import Path

import pytest

import meshnode
from meshnode.core.config.node import Config
from meshnode.errors import ConfigError, InvalidInput, MeshTimeout, RemoteError, UnknownMethod
from meshnode.models.endpoints import discovery
from meshnode.models.request_types import Call
from meshnode.models.routing import peer_offers
from meshnode.models.routing.advertiser import Advertiser
from meshnode.node import Node
from meshnode.programs.app import load_app
from tests.meshnode.models.stub import Stub, chat_handler, completion, events, silence, streamed, whole
from tests.support.model_mesh import mesh
from tests.support.waiting import until

BODY = json.dumps({"model": "small", "messages": [{"role": "user", "content": "hi"}], "new_field": [1, 2]}).encode()
CALL = Call("small", "chat", BODY)
STREAMED = Call("small", "chat", BODY, stream=True)


async def test_any_node_calls_a_model_without_seeing_its_key(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "key").write_text("sk-of-one-host\n")
    async with Stub(completion("hello")) as stub:
        models = {"small": {"base": stub.base, "model": "org/tiny-1B", "key_file": str(tmp_path / "key")}}
        async with mesh(models, {}) as (offering, client):
            for node in (offering, client):
                response = await node.models.ask(CALL)
                assert (response.status, response.endpoint) == (200, f"{offering.name}/small")
                assert json.loads(await response.read())["choices"][0]["message"]["content"] == "hello"
                assert response.usage is not None
                assert response.usage.prompt == 9
            assert [one.json["model"] for one in stub.asked] == ["org/tiny-1B"] * 2
            assert stub.asked[1].json["new_field"] == [1, 2]

            stub.answer_by(streamed("hel", "lo"))
            for node in (offering, client):
                response = await node.models.ask(STREAMED)
                assert (await response.read()).count(b"data:") == 4  # two words, the end, and [DONE]
                assert response.usage is not None
                assert (response.usage.completion, response.usage.estimated) == (2, False)

            assert offering.spans is not None
            stub.answer_by(whole(401, {"error": {"message": "bad key"}}))
            assert (await client.models.ask(CALL)).status == 401
            seen = f"{client.models.offers()}{offering.spans.ring}{caplog.text}"
            assert "sk-of-one-host" not in seen


async def test_new_node_can_call_a_remote_model_immediately() -> None:
    async with Stub(completion("hello")) as stub, mesh({"small": {"base": stub.base}}) as (offering,):
        config = Config(port=0, http=False, seeds=[offering.ready["gossip"]], role="client", gossip_profile="local")
        async with Node(config) as node:
            assert str(await node.models.chat("small", "hi")) == "hello"


async def test_a_new_nodes_model_can_be_called_before_its_advertisement_arrives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Advertiser, "_send", lambda *_, **__: None)
    monkeypatch.setattr(peer_offers, "REPAIR_DELAY_S", 600.0)
    monkeypatch.setattr(peer_offers, "NEW_NODE_TIMEOUT_S", 60.0)
    async with Stub(completion("hello")) as stub, mesh({}) as (server,):
        await server.models.peer_offers._fetched.wait()
        models, seeds = {"small": {"base": stub.base}}, [server.ready["gossip"]]
        config = Config(port=0, http=False, seeds=seeds, models=models, outbound_only=True, gossip_profile="local")
        async with Node(config):
            assert server.models.offers() == []
            responses = await asyncio.gather(*(server.models.chat("small", "hi") for _ in range(2)))
            assert list(map(str, responses)) == ["hello"] * 2
            with pytest.raises(UnknownMethod, match="did you mean 'small'"):
                await server.models.chat("smal", "hi")


async def test_plain_python() -> None:
    async with Stub(completion("hello")) as stub, mesh({"small": {"base": stub.base}}, {}) as (_, node):
        response = await node.models.chat("small", "hi", temperature=0.5)
        assert (str(response), response.usage and response.usage.completion) == ("hello", 2)
        assert stub.asked[0].json["messages"] == [{"role": "user", "content": "hi"}]
        stub.answer_by(streamed("hel", "lo"))
        assert [text async for text in node.models.stream("small", "hi")] == ["hel", "lo"]
        stub.answer_by(whole(200, {"data": [{"index": 1, "embedding": [2]}, {"index": 0, "embedding": [1]}]}))
        assert await node.models.embed("small", ["a", "b"]) == [[1], [2]]
        stub.answer_by(whole(400, {"error": {"message": "too many tokens"}}))
        with pytest.raises(InvalidInput, match="too many tokens"):
            await node.models.chat("small", "hi")
        with pytest.raises(UnknownMethod, match="no node offers a model 'smal'; did you mean 'small'"):
            await node.models.chat("smal", "hi")


async def test_cancellation_reaches_the_remote_server() -> None:
    async with Stub(silence) as stub, mesh({"small": {"base": stub.base}}, {}) as (offering, client):
        waiting = asyncio.ensure_future(client.models.ask(CALL))
        await until(lambda: stub.asked)
        waiting.cancel()
        await stub.asked[0].gone.wait()
        stub.answer_by(events("a", "b", pause_s=60))
        response = await client.models.ask(STREAMED)
        await response.aclose()
        await stub.asked[1].gone.wait()
        await until(lambda: not offering.models.offers()[0][1].in_flight)


async def test_leaving_node_finishes_in_flight_requests() -> None:
    slow = streamed("hel", "lo", pause_s=0.4)
    async with Stub(slow) as stub, mesh({"small": {"base": stub.base}}, {}) as (leaving, client):
        response = await client.models.ask(STREAMED)
        gone = asyncio.ensure_future(leaving.stop())
        assert (await response.read()).count(b"data:") == 4
        await gone


async def test_timeout_includes_queueing() -> None:
    async with Stub(silence) as stub, mesh({"small": {"base": stub.base, "parallel": 1}}) as (node,):
        first = asyncio.ensure_future(node.models.ask(CALL))
        await until(lambda: stub.asked)
        with pytest.raises(MeshTimeout, match=r"did not respond within 0\.1 s"):
            await node.models.chat("small", "hi", timeout_s=0.1)
        assert len(stub.asked) == 1
        first.cancel()


@pytest.mark.slow
async def test_no_call_fails_when_one_of_two_servers_and_then_its_node_dies() -> None:
    async with (
        Stub(completion("a")) as one,
        Stub(completion("b")) as two,
        mesh({"small": {"base": one.base}}, {"small": {"base": two.base}}, {}) as (first, _, client),
    ):
        statuses: list[int] = []

        async def send(times: int) -> None:
            for _ in range(times):
                response = await client.models.ask(CALL)
                statuses.append(response.status)

        async with asyncio.TaskGroup() as group:
            for _ in range(16):
                group.create_task(send(20))
            await until(lambda: len(statuses) > 50 and one.asked and two.asked)
            await one.die()
            await until(lambda: len(statuses) > 150)
            await first.stop()
        assert statuses == [200] * 320


async def test_recovered_server_gets_traffic_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("meshnode.models.endpoints.local.PROBE_DELAY_S", 0.05)
    async with (
        Stub(completion("a")) as one,
        Stub(completion("b")) as two,
        mesh({"small": {"base": one.base}}, {"small": {"base": two.base}}, {}) as (*_, client),
    ):
        await one.die()
        async with asyncio.timeout(20):
            while "failing" not in {offer.state for _, offer in client.models.offers()}:
                assert (await client.models.ask(CALL)).status == 200
        await one.__aenter__()
        await until(lambda: {offer.state for _, offer in client.models.offers()} == {"ok"})
        before = len(one.asked)
        await asyncio.gather(*(client.models.ask(CALL) for _ in range(40)))
        assert len(one.asked) > before


async def test_expired_key_fails_over_to_another_node() -> None:
    expired = whole(401, {"error": {"message": "this key has expired"}})
    async with (
        Stub(expired) as one,
        Stub(completion("two")) as two,
        mesh({"small": {"base": one.base}}, {"small": {"base": two.base}}) as (node, _),
    ):
        for number in range(20):
            assert str(await node.models.chat("small", str(number))) == "two"
        assert len(one.asked) <= 1
        two.answer_by(expired)
        with pytest.raises(RemoteError, match="this key has expired"):
            await node.models.chat("small", "hi")


async def test_one_hung_server_does_not_block_the_others() -> None:
    """Waiting requests fail over, and new ones avoid the hung server."""
    async with Stub(silence) as hung, Stub(streamed("a")) as well:
        slow = {"small": {"base": hung.base, "first_token_timeout_s": 0.5, "parallel": 8}}
        async with mesh(slow, {"small": {"base": well.base, "parallel": 8}}, {}) as (*_, client):
            responses = await asyncio.gather(*(client.models.ask(STREAMED) for _ in range(40)))
            assert {response.status for response in responses} == {200}
            for response in responses:
                await response.aclose()
            assert len(hung.asked) < 30


@pytest.mark.usefixtures("equal_speeds")
async def test_two_hosts_with_a_server_each_share_the_work_of_one_client() -> None:
    async with (
        Stub(streamed("a", pause_s=0.01)) as one,
        Stub(streamed("b", pause_s=0.01)) as two,
        mesh({"small": {"base": one.base}}, {"small": {"base": two.base}}) as (node, _),
    ):

        async def send() -> None:
            for _ in range(5):
                await (await node.models.ask(STREAMED)).read()

        await asyncio.gather(*(send() for _ in range(16)))
        assert min(len(one.asked), len(two.asked)) > 28


@pytest.mark.usefixtures("equal_speeds")
async def test_conversation_sticks_to_its_endpoint() -> None:
    async with (
        Stub(completion("a")) as one,
        Stub(completion("b")) as two,
        mesh({"small": {"base": one.base}}, {"small": {"base": two.base}}, {}) as (*_, client),
    ):
        # Long enough that its cache outweighs a finished request which late gossip still reports as in flight.
        turns = [{"role": "user", "content": "first " * 2000}]
        for _ in range(12):
            response = await client.models.chat("small", turns)
            turns += [{"role": "assistant", "content": response.text}, {"role": "user", "content": "and then?"}]
        assert {len(one.asked), len(two.asked)} == {0, 12}


async def test_identical_requests_are_cached_mesh_wide() -> None:
    options = {"temperature": 0}
    cache = {"lm_cache": "1MiB", "lm_cache_timeout_s": 30.0}
    async with Stub(completion("hello")) as stub, mesh({"small": {"base": stub.base}}, {}, **cache) as nodes:

        async def replicated(entries: int) -> None:
            await until(lambda: all(node.health()["lm_cache"]["entries"] >= entries for node in nodes), "replication")

        for node in (*nodes, *nodes):
            assert (await node.models.chat("small", "hi", **options)).text == "hello"
            await replicated(1)
        assert len(stub.asked) == 1
        await nodes[0].models.chat("small", "hi", **options, reuse=False)
        assert len(stub.asked) == 2

        stub.answer_by(streamed("hel", "lo"))
        for node in (*nodes, *nodes):
            assert [text async for text in node.models.stream("small", "hi", **options)] == ["hel", "lo"]
            await replicated(2)
        assert len(stub.asked) == 3


async def test_reload_with_requests_in_flight(tmp_path: Path) -> None:
    file = tmp_path / "models.toml"
    async with Stub(streamed("a", "b", pause_s=0.1)) as old, Stub(completion("new")) as new:
        file.write_text(f'[models.small]\nbase = "{old.base}"\n[models.other]\nbase = "{old.base}"\n')
        async with Node(Config(port=0, http=False, models_file=file)) as node:
            response = await node.models.ask(STREAMED)
            file.write_text("[models.small]\nbase = 7\n")
            with pytest.raises(ConfigError, match=r"models\.small"):
                await node.models.reload()
            file.write_text(f'[models.small]\nbase = "{new.base}"\n')
            assert await node.models.reload() == {"added": [], "changed": ["small"], "removed": ["other"]}
            assert await node.models.reload() == {"added": [], "changed": [], "removed": []}
            assert (await node.models.chat("small", "hi")).text == "new"
            assert (await response.read()).count(b"data:") == 4  # it finishes on the old endpoint
            with pytest.raises(UnknownMethod):
                await node.models.chat("other", "hi")


async def test_removed_model_disappears_from_all_nodes(tmp_path: Path) -> None:
    file = tmp_path / "models.toml"
    async with Stub(completion("hello")) as stub:
        file.write_text(f'[models.small]\nbase = "{stub.base}"\n')
        async with (
            Node(Config(port=0, http=False, models_file=file, gossip_profile="local")) as offering,
            Node(Config(port=0, http=False, seeds=[offering.ready["gossip"]], gossip_profile="local")) as client,
        ):
            await until(client.models.offers)
            file.write_text("")
            assert (await offering.models.reload())["removed"] == ["small"]
            await until(lambda: not client.models.offers())
            with pytest.raises(UnknownMethod, match="nor any other"):
                await client.models.ask(CALL)


async def test_programs_call_models_from_workers() -> None:
    async with Stub(chat_handler("hel", "lo")) as stub:
        config = Config(port=0, http=False, models={"small": {"base": stub.base}})
        async with Node(config, app=load_app("tests.meshnode.models.programs:app")) as node:
            for program in ("waits", "awaits"):
                result = await node.evaluate(program, [{"question": "hi", "answer": "hello", "pieces": ["hel", "lo"]}])
                assert (result.score, result.results[0].error) == (100, None)
            await until(lambda: [one["answered"] for one in node.health()["model"]["models"]] == [4])

            # Each request is attributed to its program and belongs to the evaluation's trace.
            assert node.spans is not None
            evaluations = {span.name: span.trace for span in node.spans.ring if span.name.startswith("evaluate ")}
            calls = [span for span in node.spans.ring if span.name == "chat small"]
            assert [(one.attributes["meshnode.program"], one.trace) for one in calls] == [
                (program, evaluations[f"evaluate {program}"]) for program in ("waits", "waits", "awaits", "awaits")
            ]
            assert calls[0].attributes["gen_ai.response.finish_reasons"] == "stop"


async def test_blocking_api_works_without_peers() -> None:
    def send(base: str) -> tuple[str, list[str]]:
        with meshnode.connect(models={"small": {"base": base}}) as mesh:
            return mesh.models.chat("small", "hi").text, list(mesh.models.stream("small", "hi"))

    async with Stub(chat_handler("hel", "lo")) as stub:
        assert await asyncio.to_thread(send, stub.base) == ("hello", ["hel", "lo"])


async def test_local_server_discovery_is_opt_in(monkeypatch: pytest.MonkeyPatch) -> None:
    listed = whole(200, {"object": "list", "data": [{"id": "qwen3:8b"}, {"id": "/srv/a file.gguf"}]})
    async with Stub(listed) as stub, Stub(whole(404, b"<html>", {"content-type": "text/html"})) as other:
        stub.models = other.models = None
        monkeypatch.setattr(discovery, "DEFAULT_PORTS", {"ours": stub.port, "another": other.port})
        async with Node(Config(port=0, http=False)) as node:
            assert node.models.offers() == []
        async with Node(Config(port=0, http=False, discover_models=True)) as node:
            assert [offer.model for _, offer in node.models.offers()] == ["qwen3:8b"]
            stub.answer_by(completion("hello"))
            assert (await node.models.chat("qwen3:8b", "hi")).text == "hello"


async def test_retries_do_not_multiply_across_nodes() -> None:
    async with Stub(whole(500, {"error": {"message": "x"}})) as stub, mesh({"small": {"base": stub.base}}, {}) as nodes:
        response = await nodes[1].models.ask(CALL)
        assert (response.status, response.headers["x-should-retry"]) == (500, "false")
        assert len(stub.asked) == 4


@pytest.mark.slow
async def test_finished_requests_leak_no_objects() -> None:
    """Memory leaks are a common failure of model proxies."""
    async with Stub(chat_handler("a", "b")) as stub, mesh({"small": {"base": stub.base}}, {}) as nodes:

        async def send(times: int) -> int:
            for node in nodes:
                for call in (CALL, STREAMED) * times:
                    await (await node.models.ask(call)).read()
            # A cancelled timer holds its request's context until asyncio purges the heap, which it does once most of
            # its timers, and over 100, are cancelled.
            for _ in range(1000):
                asyncio.get_running_loop().call_later(3600, int).cancel()
            await asyncio.sleep(0)
            gc.collect()
            return sum(str(type(one).__module__).startswith("meshnode.models") for one in gc.get_objects())

        before = await send(20)
        assert await send(50) - before < 50
