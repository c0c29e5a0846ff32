"""Discovered models, and Ollama's peculiarities. tests/acceptance/test_ollama.py uses the real server."""

import json
import tomllib
from contextlib import asynccontextmanager

import pytest

from meshnode import Config, Node
from meshnode.core.config.models import settings_of
from meshnode.core.text.section_names import model_section
from meshnode.errors import ConfigError, UnknownMethod
from meshnode.models.endpoints import discovery
from meshnode.models.endpoints.remote import ModelRequest
from meshnode.models.request_types import Call
from tests.meshnode.models.stub import Stub, completion, whole

LONG = "hub.example/publisher/" + "Some-Model-" * 7 + "GGUF:Q4_K_M"
NAMES = ["small:latest", LONG, "big:120b-cloud", "copy:latest"]
CONTEXT = 100


async def serve(request, write):
    """Count a token for each word, and drop the oldest messages of a prompt that is too long."""
    loaded = {"name": "small:latest", "context_length": CONTEXT}
    body = {
        "/api/version": {"version": "0.24.0"},
        "/api/tags": {"models": [{"name": "copy:latest", "remote_host": "https://cloud.example"}]},
        "/api/ps": {"models": [loaded]},
        "/api/show": {},
        "/api/chat": {"done": True},
    }.get(request.path)
    if body is None and request.json.get("_debug_render_only"):
        texts = [message["content"] for message in request.json["messages"]]
        while len(texts) > 1 and len(" ".join(texts).split()) > CONTEXT:
            del texts[0]
        body = {"_debug_info": {"rendered_template": " ".join(texts)}}
    await (completion("hello") if body is None else whole(200, body))(request, write)


@pytest.fixture
def discovered(monkeypatch):
    @asynccontextmanager
    async def start(**sections):
        async with Stub(serve) as stub:
            stub.models = [{"id": name} for name in NAMES]
            monkeypatch.setattr(discovery, "DEFAULT_PORTS", {"Ollama": stub.port})
            async with Node(Config(port=0, http=False, discover_models=True, models=sections)) as node:
                yield stub, node

    return start


def prices(node):
    return {offer.model: (offer.usd_in, offer.is_self_hosted) for _, offer in node.models.offers()}


async def test_local_models_are_free_and_have_ollamas_names_and_cloud_models_are_left_out(discovered):
    async with discovered() as (_, node):
        assert prices(node) == {"small:latest": (0, True), LONG: (0, True)}
        for name in ("small", "small:latest", LONG, LONG.lower()):
            assert (await node.models.chat(name, "Hi")).text == "hello"
        with pytest.raises(UnknownMethod):
            await node.models.chat("small:8b", "Hi")


async def test_a_section_without_a_base_adjusts_a_discovered_model(discovered):
    sections = {
        "small": {"price_input": 2, "price_output": 2, "parallel": 7},
        "short": {"model": LONG},
        "copy": {"timeout_s": 9},
        "big:120b-cloud": {"timeout_s": 9},
        "absent": {"timeout_s": 9},
    }
    async with discovered(**sections) as (_, node):
        paid = {"copy:latest": (-1, False), "big:120b-cloud": (-1, False)}
        assert prices(node) == {"small:latest": (2, True), "short": (0, True), LONG: (0, True), **paid}
        assert [node.models.own[name].parallel for name in ("small:latest", "short")] == [7, 2]


def test_a_section_without_a_base_adjusts_a_flag_and_is_otherwise_an_error():
    sections = {"m": {"price_input": 1}}
    assert settings_of(Config(models=sections, model_urls={"m": "http://127.0.0.1:1/v1"}))["m"].price_input == 1
    with pytest.raises(ConfigError, match="set base"):
        settings_of(Config(models=sections))


@pytest.mark.parametrize("name", ["small", "llama3.2", LONG])
def test_advised_section_is_valid_toml(name):
    assert tomllib.loads(model_section(name)) == {"models": {name: {}}}


async def test_a_server_that_is_down_keeps_its_models_until_it_lists_others_or_a_reload(discovered):
    async with discovered() as (stub, node):
        await stub.die()
        assert (await node.models.reload(try_again=False))["removed"] == []
        stub.models = [{"id": "small:latest"}]
        async with stub:
            assert (await node.models.reload(try_again=False))["removed"] == [LONG]
        assert (await node.models.reload())["removed"] == ["small:latest"]


async def test_a_prompt_that_would_be_cut_is_rejected_and_output_limits_are_renamed(discovered):
    async with discovered(small={"max_output_tokens": 20}) as (stub, node):

        async def send(form="chat", turns=1, **fields):
            messages = [{"role": "user", "content": "four words in all"}] * turns
            return await node.models.ask(Call("small", form, json.dumps({"messages": messages, **fields}).encode()))

        rejection = await send(turns=26)
        assert (rejection.status, json.loads(rejection.body)["error"]["code"]) == (400, "context_length_exceeded")
        for fields, limit in (({"max_completion_tokens": 5}, 5), ({"max_completion_tokens": 50}, 20), ({}, 20)):
            assert (await send(turns=24, **fields)).status == 200
            sent = stub.asked[-1].json
            assert (len(sent["messages"]), sent["max_tokens"], "max_completion_tokens" in sent) == (24, limit, False)
        await send("ollama", route="chat", options={"num_predict": -1})
        assert (stub.asked[-1].json["options"], stub.asked[-1].json["truncate"]) == ({"num_predict": 20}, False)


async def test_a_probe_loads_no_model(discovered):
    async with discovered() as (stub, node):
        probes = [ModelRequest(Call(name, "chat", b'{"messages":[]}'), 0, True) for name in ("small:latest", LONG)]
        assert [(await node.mesh.request(node.mesh.me.node_id, one)).status for one in probes] == [200, 204]
        assert [one.json["model"] for one in stub.asked if "chat" in one.path] == ["small:latest"]


@pytest.mark.parametrize("discover_models", [False, True])
def test_a_litellm_section_needs_no_server(discover_models):
    section = {"api": "litellm", "model": "bedrock/amazon.nova-lite-v1:0"}
    assert list(settings_of(Config(models={"nova": section}, discover_models=discover_models))) == ["nova"]
