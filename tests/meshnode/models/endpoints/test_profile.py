"""Endpoint profiles: what settings, model lists and rejections change about the upstream request."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from meshnode.core.config.models import checked, resolve_paths
from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.errors import ConfigError
from meshnode.models.request_types import Call
from meshnode.models.responses.verdicts import Verdict, verdict_of
from meshnode.models.routing.prompt_prefixes import prompt_of
from tests.meshnode.models.endpoints.profiled_endpoint import endpoint, rejection
from tests.meshnode.models.provider_calls import call
from tests.meshnode.models.stub import Stub, completion, whole
from tests.support.model_mesh import mesh

MESSAGE = whole(200, {"type": "message", "content": [{"type": "text", "text": "a"}], "stop_reason": "end_turn"})
USER = {"role": "user", "content": "hi"}


def limits_sent(stub: Stub) -> list[dict[str, int]]:
    return [{name: value for name, value in one.json.items() if name.startswith("max_")} for one in stub.asked]


async def test_output_limit_is_renamed_by_family_or_after_a_rejection() -> None:
    async with endpoint(completion("a"), model="gpt-5") as (stub, send):
        await send(call(max_tokens=9))
        assert limits_sent(stub) == [{"max_completion_tokens": 9}]
    async with endpoint(rejection("Use 'max_completion_tokens'."), completion("a"), model="deployed") as (stub, send):
        for _ in range(2):
            assert (await send(call(max_tokens=9))).status == 200
        assert limits_sent(stub) == [{"max_tokens": 9}, *[{"max_completion_tokens": 9}] * 2]


@pytest.mark.parametrize(
    ("settings", "listed", "limit"),
    [
        ({"model": "claude-opus-5"}, [], 128_000),
        ({"model": "claude-sonnet-4-5-20250929"}, [], 64_000),
        ({"model": "claude-opus-4-20250514"}, [], 32_000),
        ({"model": "claude-3-5-haiku-latest"}, [], 8192),
        ({"model": "claude-opus-5"}, [{"id": "claude-opus-5", "max_tokens": 200_000}], 200_000),
        ({"model": "claude-opus-5", "max_output_tokens": 99}, [{"id": "claude-opus-5", "max_tokens": 200_000}], 99),
    ],
)
async def test_claude_gets_its_longest_output(settings: dict[str, Any], listed: list[Any], limit: int) -> None:
    async with endpoint(MESSAGE, api="anthropic", **settings) as (stub, send):
        stub.models = listed
        await send(call())
        assert limits_sent(stub) == [{"max_tokens": limit}]


async def test_default_output_limit_yields_to_the_server() -> None:
    too_high = rejection("max_tokens: 32000 > 8192, which is the maximum allowed number of output tokens")
    no_room = rejection("input length and `max_tokens` exceed context limit: 195000 + 8192 > 200000")
    async with endpoint(too_high, no_room, MESSAGE, MESSAGE, too_high, api="anthropic") as (stub, send):
        statuses = [(await send(one)).status for one in (call(), call(), call(max_tokens=32_000))]
        assert statuses == [200, 200, 400]  # the client's own limit is never changed
        assert [one["max_tokens"] for one in limits_sent(stub)] == [32_000, 8192, 4096, 8192, 32_000]


@pytest.mark.parametrize(
    ("owner", "settings", "path"),
    [
        ("llamacpp", {}, "chat/completions"),
        ("llamacpp", {"apis": ["chat", "messages"]}, "messages"),
        ("vllm", {}, "messages"),
        ("vllm", {"apis": ["chat"]}, "chat/completions"),
    ],
)
async def test_partial_native_api_is_translated(owner: str, settings: dict[str, Any], path: str) -> None:
    async with endpoint(completion("a"), **settings) as (stub, send):
        stub.models = [{"id": "small", "owned_by": owner}]
        await send(call("messages", max_tokens=9))
        assert [one.path for one in stub.asked] == [f"/v1/{path}"]


async def test_late_system_messages_keep_the_prefix() -> None:
    tool_use = {"role": "assistant", "content": [{"type": "tool_use", "id": "1", "name": "ls", "input": {}}]}
    result = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": "a.py"}]}
    first = [USER, {"role": "system", "content": "note"}]
    second = [*first, tool_use, {"role": "system", "content": "later"}, result]
    refusal = rejection("System message must be at the beginning.", 500)
    async with endpoint(refusal, refusal, completion("a"), refusal, completion("a")) as (stub, send):
        for turns in (first, second):
            assert (await send(call("messages", messages=turns, system="rules"))).status == 200
    before, after = stub.asked[2].json["messages"], stub.asked[-1].json["messages"]
    assert before == [{"role": "system", "content": "rules"}, {"role": "user", "content": "hi\n\nnote"}] == after[:2]
    assert [one["role"] for one in after[2:]] == ["assistant", "tool", "user"]


@pytest.mark.parametrize("as_blocks", [True, False])
async def test_billing_line_reaches_only_claude(as_blocks: bool) -> None:
    def request(checksum: str) -> Any:
        texts = [f"x-anthropic-billing-header: cc_version=2; cch={checksum};", "rules " * 99]
        return call(
            "messages", system=[{"type": "text", "text": one} for one in texts] if as_blocks else "\n".join(texts)
        )

    assert prompt_of(request("a")) == prompt_of(request("b"))
    for settings in ({}, {"apis": ["chat"]}, {"api": "anthropic"}, {"api": "anthropic", "model": "claude-opus-5"}):
        async with endpoint(completion("a"), **settings) as (stub, send):
            await send(request("a"))
            assert b"rules" in stub.asked[0].body
            assert (b"billing" in stub.asked[0].body) == ("model" in settings)


async def test_parameters_and_headers_apply_in_each_format(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PROXY_SECRET", "made-up-proxy-secret")
    settings = {
        "default_params": {"temperature": 0.6, "max_tokens": 50},
        "forced_params": {"reasoning_effort": "low"},
        "dropped_params": ["top_p"],
        "max_output_tokens": 100,
        "headers": {"X-Title": "mesh"},
        "header_env": {"Proxy-Key": "PROXY_SECRET"},
    }
    async with endpoint(completion("a"), **settings) as (stub, send):
        await send(call(temperature=0, top_p=0.5, max_completion_tokens=500, reasoning_effort="high"))
        await send(call("responses", input="hi", reasoning={"effort": "high", "summary": "auto"}))
        await send(call("embeddings", input="hi"))
    chat, responses, embeddings = (one.json for one in stub.asked)
    assert chat == json.loads(call(temperature=0, max_completion_tokens=100, reasoning_effort="low").body)
    assert (responses["temperature"], responses["max_output_tokens"]) == (0.6, 50)
    assert responses["reasoning"] == {"effort": "low", "summary": "auto"}
    assert embeddings == {"model": "small", "input": "hi"}
    assert stub.asked[0].headers.items() >= {"x-title": "mesh", "proxy-key": "made-up-proxy-secret"}.items()


@pytest.mark.parametrize(
    "section",
    [
        {"apis": ["messages"]},
        {"apis": ["grpc"]},
        {"apis": ["chat"], "api": "gemini"},
        {"context_tokens": 0},
        {"forced_params": {"stream": True}},
        {"headers": {"Authorization": "Bearer x"}},
        {"headers": {"Content-Length": "1"}},
        {"headers": {"a": "b\nc"}},
        {"key_env": []},
    ],
)
def test_invalid_profile_settings_are_named(section: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"models\.m"):
        checked("m", {"base": "http://127.0.0.1:1/v1", **section})


async def test_several_keys_share_the_load_and_fail_over(tmp_path: Path) -> None:
    for name in ("empty", "funded"):
        (tmp_path / name).write_text(f"made-up-{name}-key")

    async def vendor(request: Any, write: Any) -> None:
        is_funded = "funded" in request.headers["authorization"]
        await (completion("a") if is_funded else rejection("Insufficient Balance", 402))(request, write)

    async with Stub(vendor) as stub:
        models = resolve_paths({"m": {"base": stub.base, "key_file": ["empty", "funded"]}}, tmp_path)
        async with mesh(models) as (node,):
            for number in range(30):
                assert (await node.models.chat("m", str(number))).text == "a"
    assert sum("empty" in one.headers["authorization"] for one in stub.asked) == 1
    secrets = ConfiguredSecrets()
    secrets.add_settings({"models": models}, tmp_path)
    assert secrets.values >= {"made-up-empty-key", "made-up-funded-key"}


@pytest.mark.parametrize(
    "message",
    [
        "'max_tokens' or 'max_completion_tokens' is too large: 9000. This model's maximum context length is 4096",
        "max_tokens=9000 cannot be greater than max_model_len=4096. Please request fewer output tokens.",
        "This model's maximum context length is 4096 tokens. However, you requested 9000 output tokens and your prompt",
    ],
)
async def test_vllm_gets_a_translated_request_again_without_a_limit_that_is_too_high(message: str) -> None:
    async with endpoint(rejection(message), completion("a"), rejection(message), apis=["chat"]) as (stub, send):
        body = b'{"max_tokens":9000,"messages":[{"role":"user","content":"Hi"}]}'
        assert (await send(Call("small", "messages", body))).status == 200
        assert limits_sent(stub) == [{"max_tokens": 9000}, {}]
        assert verdict_of(await send(call(max_tokens=9000))) is Verdict.UNSUPPORTED
