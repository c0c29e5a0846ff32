"""Several servers for one model on one node."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import httpx
import pytest

from meshnode.cli.node.options import _model_urls
from meshnode.core.config.models import settings_of
from meshnode.core.config.node import Config
from meshnode.core.config.secrets import secret_values
from meshnode.errors import ConfigError
from meshnode.models.request_types import Call
from meshnode.models.routing import prefix_balancer
from meshnode.node import Node
from tests.meshnode.models.stub import Stub, completion, silence, whole
from tests.support.model_mesh import mesh
from tests.support.waiting import until

A, B = "http://127.0.0.1:8000/v1", "http://127.0.0.1:8001/v1"


def test_flags_environment_and_sections_name_several_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    configs = [Config(model_urls=_model_urls([f"m={A}", f"m={B}", f"m={A}/"])), Config(models={"m": {"base": [A, B]}})]
    monkeypatch.setenv("MESHNODE_MODEL_URLS", f"m={A},m={B}")
    for config in (*configs, Config()):
        assert [str(server.base).rstrip("/") for server in settings_of(config)["m"].servers()] == [A, B]


@pytest.mark.parametrize("base", [[], [A, 7], [A, ""], [[A]]])
def test_invalid_list_is_rejected(base: list[object]) -> None:
    with pytest.raises(ConfigError, match=r"models\.m\.base"):
        Config(models={"m": {"base": base}})


def test_secrets_in_every_url_are_known() -> None:
    assert "made-up-password" in secret_values({"models": {"m": {"base": [A, "http://u:made-up-password@b/v1"]}}})


async def test_peers_use_the_slots_of_all_servers() -> None:
    async with (
        Stub(silence) as one,
        Stub(silence) as two,
        mesh({"m": {"base": [one.base, two.base], "parallel": 3}}, {}) as (_, node),
    ):
        assert [(offer.places, offer.servers) for _, offer in node.models.offers()] == [(6, 2)]
        pending = [asyncio.ensure_future(node.models.chat("m", "hi")) for _ in range(8)]
        await until(lambda: (len(one.asked), len(two.asked)) == (3, 3))
        for task in pending:
            task.cancel()


async def test_each_prefix_stays_on_one_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_balancer, "MAX_SLOWDOWN", 1.0)  # a stall must not make one server look slow
    async with (
        Stub(completion("a")) as one,
        Stub(completion("b")) as two,
        mesh({"m": {"base": [one.base, two.base]}}) as (node,),
    ):
        for topic in range(3):
            responses = {str(await node.models.chat("m", f"Topic {topic}. " * 500 + str(n))) for n in range(5)}
            assert len(responses) == 1


@pytest.mark.parametrize("status", [401, 404, 429, 500])
async def test_request_survives_a_failing_server(status: int) -> None:
    async with (
        Stub(completion("a")) as one,
        Stub(completion("b")) as two,
        mesh({"m": {"base": [one.base, two.base]}}) as (node,),
    ):
        prompt = "Long. " * 500
        failing, other = (one, "b") if str(await node.models.chat("m", prompt)) == "a" else (two, "a")
        failing.answer_by(whole(status, {"error": {"message": "no"}}))
        assert str(await node.models.chat("m", prompt)) == other
        assert len(failing.asked) == 2


async def test_dead_server_is_reported_and_a_reload_removes_it(tmp_path: Path) -> None:
    file = tmp_path / "models.toml"
    async with Stub(completion("a")) as one, Stub(completion("b")) as two:
        file.write_text(f"[models.m]\nbase = {json.dumps([one.base, two.base])}\n")
        async with (
            Node(Config(port=0, models_file=file)) as node,
            httpx.AsyncClient(timeout=60, trust_env=False) as client,
        ):
            await two.die()
            async with asyncio.timeout(30):
                while not node.models.offers()[0][1].servers_failing:
                    assert str(await node.models.chat("m", "hi")) == "a"
            assert [(offer.state, offer.places) for _, offer in node.models.offers()] == [("ok", 64)]
            url, headers = f"http://{node.ready['http']}/models/check", {"authorization": f"Bearer {node.token}"}
            (check,) = (await client.post(url, json=[[node.node_id, "m"]], headers=headers)).json()
            assert check["error"].endswith("(server 2 of 2)")
            assert (await node.models.reload())["changed"] == []
            file.write_text(f"[models.m]\nbase = {json.dumps([one.base])}\n")
            assert (await node.models.reload())["changed"] == ["m"]
            assert node.models.offers()[0][1].servers == 1


async def test_stored_response_is_continued_on_its_server() -> None:
    def stored(name: str):
        return whole(200, {"id": f"resp_{name}", "object": "response", "status": "completed", "output": []})

    async with (
        Stub(stored("a")) as one,
        Stub(stored("b")) as two,
        mesh({"m": {"base": [one.base, two.base]}}) as (node,),
    ):
        body = {"model": "m", "input": "hi"}
        for _ in range(10):
            response = await node.models.ask(Call("m", "responses", json.dumps(body).encode()))
            body["previous_response_id"] = json.loads(await response.read())["id"]
        assert {len(one.asked), len(two.asked)} == {0, 10}
