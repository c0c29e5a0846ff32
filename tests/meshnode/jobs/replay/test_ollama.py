"""Ollama's API on a host that has no Ollama, served by the mesh's self-hosted models."""

from __future__ import annotations

import json

import pytest

from meshnode.core.config.models import ModelSettings
from meshnode.models.endpoints.self_hosted import is_self_hosted
from meshnode.models.limits.run_budget import budget_limit
from meshnode.models.limits.set_limit import commit_limit
from tests.meshnode.jobs.replay.conftest import RUN, Job
from tests.meshnode.jobs.replay.vendors import chunked, lines, post
from tests.meshnode.models.stub import chat_handler, chunk, completion, events, whole

OLLAMA = "http://localhost:11434"
CHAT = {"model": "small:latest", "messages": [{"role": "user", "content": "hi"}]}
NOT_OLLAMA = whole(404, {})


async def test_another_server_gets_translated_requests(job: Job) -> None:
    call = {"index": 0, "id": "1", "function": {"name": "add", "arguments": '{"a"'}}
    parts = [
        {**chunk(""), "choices": [{"delta": {"tool_calls": [one]}}]}
        for one in (call, {"function": {"arguments": ":1}"}})
    ]
    vectors = whole(200, {"data": [{"index": 0, "embedding": [0.5]}]})
    job.server.answer_by(
        NOT_OLLAMA, completion("a"), chat_handler("b", "c"), events(*parts, chunk(), "[DONE]"), vectors
    )
    options = {"temperature": 0.5, "num_predict": 7, "seed": 1, "stop": ["x"], "top_k": 3, "num_ctx": 8192}
    history = [
        {"role": "assistant", "tool_calls": [{"function": {"name": "add", "arguments": {"a": 0}}}]},
        {"role": "tool", "content": "0"},
    ]
    requests = [
        ("chat", {**CHAT, "stream": False, "options": options, "format": "json"}),
        ("generate", {"model": "small", "system": "be brief", "prompt": "hi"}),
        ("chat", {**CHAT, "messages": history}),
        ("embed", {"model": "small", "input": ["hi"]}),
    ]
    for _ in range(2):
        async with job.attempt() as gateway:
            responses = [await post(gateway, f"{OLLAMA}/api/{route}", body, is_vacant=True) for route, body in requests]
        whole_chat, generated, called, embedded = ([*map(json.loads, one.text.splitlines())] for one in responses)
        assert (whole_chat[0]["message"]["content"], whole_chat[0]["done"], whole_chat[0]["eval_count"]) == (
            "a",
            True,
            2,
        )
        assert [(one["response"], one["done"]) for one in generated] == [("b", False), ("c", False), ("", True)]
        assert called[0]["message"]["tool_calls"][0]["function"] == {"name": "add", "arguments": {"a": 1}}
        assert embedded[0]["embeddings"] == [[0.5]]
    _, first, second, third, _ = job.server.asked
    expected = {"model": "small", "temperature": 0.5, "max_tokens": 7, "seed": 1, "stop": ["x"], "top_k": 3}
    assert (expected | {"response_format": {"type": "json_object"}}).items() <= first.json.items()
    assert [one["content"] for one in second.json["messages"]] == ["be brief", "hi"]
    assert third.json["messages"][1]["tool_call_id"] == third.json["messages"][0]["tool_calls"][0]["id"]


async def test_an_ollama_server_gets_all_options(job: Job) -> None:
    sent = lines({"message": {"content": "a"}, "done": False}, {"done": True, "prompt_eval_count": 4, "eval_count": 1})
    job.server.answer_by(whole(200, {"version": "0.24.0"}), chunked("application/x-ndjson", *sent))
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 1))  # a local model without a price is free
    body = {**CHAT, "model": "unpriced", "options": {"num_ctx": 8192}, "keep_alive": "1h"}
    async with job.attempt() as gateway:
        response = await post(gateway, f"{OLLAMA}/api/chat", body, is_vacant=True)
    assert (response.content, response.headers["content-type"]) == (b"".join(sent), "application/x-ndjson")
    assert (job.server.asked[1].path, job.server.asked[1].json) == (
        "/api/chat",
        {**body, "stream": True},
    )
    assert (await job.rows())[0].account.uses[0].prompt_tokens == 4


async def test_models_are_listed_and_only_the_meshs_own_server_stands_for_its_model(job: Job) -> None:
    async with job.attempt() as gateway:
        tags = await post(gateway, f"{OLLAMA}/api/tags", {}, is_vacant=True)
        shown = await post(gateway, f"{OLLAMA}/api/show", {"model": "small"}, is_vacant=True)
        missing = await post(gateway, f"{OLLAMA}/api/chat", {**CHAT, "model": "large"}, is_vacant=True)
        own = await post(gateway, f"{job.server.base}/chat/completions", CHAT)
        other = await post(gateway, f"{job.proxy.base}/chat/completions", CHAT)
    assert [one["name"] for one in tags.json()["models"]] == ["small:latest", "unpriced:latest"]
    assert shown.json()["model_info"]["mesh.context_length"] == 4096
    assert "x-meshnode-unreachable" in missing.headers
    assert "small, unpriced" in missing.text
    assert (own.headers["x-meshnode-endpoint"], other.status_code) == ("a/small", 403)


@pytest.mark.parametrize(
    ("name", "settings", "expected"),
    [
        ("llama3.2", {"base": "http://gpu.example.com/v1"}, True),
        ("llama3.2", {"base": "http://10.0.0.2/v1", "key_file": "key"}, True),
        ("llama3.2", {"base": "https://api.example.com/v1", "key_file": "key"}, False),
        ("llama3.2", {"base": "http://localhost:4000/v1", "key_env": "OPENAI_API_KEY"}, False),
        ("gpt-4o", {"base": "http://localhost:4000/v1"}, False),
    ],
)
def test_a_vendors_model_never_stands_in_for_a_local_one(name, settings, expected) -> None:
    assert is_self_hosted(name, ModelSettings(**settings)) == expected
