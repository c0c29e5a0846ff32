"""Each request field is translated, rejected by name, or a documented hint."""

from __future__ import annotations

import copy
import json
from contextlib import suppress
from pathlib import Path

import pytest

from meshnode.errors import InvalidInput
from meshnode.models.translation import anthropic_to_chat, fields, responses_output, responses_to_chat
from meshnode.models.translation.chat_to_anthropic import to_messages
from meshnode.models.translation.chat_to_gemini import to_gemini
from meshnode.models.translation.content import tool_call
from meshnode.models.translation.standard_chat import to_standard_chat
from tests.meshnode.models.provider_calls import TOOL, call, endpoint, only_chat
from tests.meshnode.models.stub import completion, whole

HELLO = [{"role": "user", "content": "hi"}]
IMAGE = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AAAA"}}
TOOL_LOOP = {
    "model": "m",
    "tools": [{"name": "look", "input_schema": {"type": "object"}}],
    "messages": [
        {"role": "assistant", "content": [{"type": "tool_use", "id": one, "name": one, "input": {}} for one in "ab"]},
        {
            "role": "user",
            "content": [
                {"type": "tool_result", "tool_use_id": "b", "content": [IMAGE]},
                {"type": "tool_result", "tool_use_id": "a", "content": "no file", "is_error": True},
            ],
        },
    ],
}


def for_claude(**options):
    return to_messages({"model": "claude-sonnet-4-5", "messages": HELLO, **options})


@pytest.mark.parametrize("policy", [one for one in vars(fields).values() if isinstance(one, fields.FieldPolicy)])
def test_ignored_and_rejected_fields_are_documented(policy) -> None:
    cells = [", ".join(f"`{name}`" for name in sorted(names)) for names in (policy.ignored, policy.rejected)]
    assert f"| {' | '.join(cells)} |" in (Path(__file__).parents[4] / "docs/translation.md").read_text()
    for name in policy.rejected:
        with pytest.raises(InvalidInput, match=f"^{name}: "):
            policy.apply({name: 2})


def test_default_values_and_unknown_fields_are_accepted() -> None:
    assert for_claude(n=1, logprobs=False, modalities=["text"], logit_bias={}, new=1) == for_claude() | {"new": 1}


def test_images_and_errors_in_tool_results_reach_every_upstream() -> None:
    chat = anthropic_to_chat.to_chat(TOOL_LOOP)
    assert to_messages(chat)["messages"][1]["content"][0]["content"] == [IMAGE]
    _, _, failed, media = to_standard_chat(chat)["messages"]
    assert failed["content"] == "Error:\n\nno file"
    assert (media["role"], media["content"][1]["image_url"]) == ("user", {"url": "data:image/png;base64,AAAA"})
    _, results, media = to_gemini(chat, "m")["contents"]
    assert [part["functionResponse"]["name"] for part in results["parts"]] == ["a", "b"]
    assert media["parts"][1]["inlineData"]["data"] == "AAAA"


def test_cache_marks_reach_anthropic_only() -> None:
    mark = {"cache_control": {"type": "ephemeral"}}
    text = [{"type": "text", "text": "long", **mark}]
    messages = [
        {"role": "system", "content": text},
        {**HELLO[0], **mark},
        {"role": "tool", "tool_call_id": "a", "content": text},
    ]
    chat = {"messages": messages, "tools": [TOOL | mark]}
    assert json.dumps(for_claude(**chat)).count("ephemeral") == 4
    assert "ephemeral" not in json.dumps(to_standard_chat(chat))


def test_output_schema_is_adapted_for_anthropic() -> None:
    def request(field, strict=True):
        schema = {"schema": {"type": "object", "properties": {"maximum": field}}, "strict": strict}
        return for_claude(response_format={"type": "json_schema", "json_schema": schema})

    assert request({"type": "integer", "minimum": 1})["output_config"]["format"]["schema"] == {
        "type": "object",
        "properties": {"maximum": {"type": "integer", "description": '{"minimum":1}'}},
        "additionalProperties": False,
    }
    assert "maximum" in request({"type": "object"}, strict=False)["system"]
    with pytest.raises(InvalidInput, match="response_format"):
        request({"type": "object"})


def test_reasoning_effort_matches_the_model_generation() -> None:
    older = for_claude(reasoning_effort="high", model="claude-sonnet-4-20250514")
    assert older["thinking"]["budget_tokens"] == 16384 < older["max_tokens"]
    assert for_claude(reasoning_effort="high", max_tokens=4000)["thinking"]["budget_tokens"] == 2000
    newer = for_claude(reasoning_effort="high", model="claude-opus-4-7")
    assert (newer["thinking"], newer["output_config"]) == ({"type": "adaptive"}, {"effort": "high"})
    for model, expected in (("gemini-2.5-flash", {"thinkingBudget": 1024}), ("gemini-3-pro", {"thinkingLevel": "low"})):
        config = to_gemini({"messages": HELLO, "reasoning_effort": "low"}, model)["generationConfig"]
        assert config["thinkingConfig"] == {"includeThoughts": True, **expected}


@pytest.mark.parametrize("store", [True, False])
def test_namespaced_custom_tool_round_trips(store: bool) -> None:
    tools = [{"type": "namespace", "name": "files" * 20, "tools": [{"type": "custom", "name": "patch"}]}]
    request = {"input": "hi", "tools": tools, "store": store}
    name = responses_to_chat.to_chat(request)["tools"][0]["function"]["name"]
    assert len(name) == 64
    calls = [tool_call("c", name, {"input": "+a\n"})]
    (item,) = responses_output.from_chat({"choices": [{"message": {"tool_calls": calls}}]}, request)["output"]
    assert (item["type"], item["name"], item["input"]) == ("custom_tool_call", "patch", "+a\n")
    reference = {"type": "item_reference", "id": item["id"]}
    assert responses_to_chat.to_chat({"input": [reference if store else item]})["messages"][0]["tool_calls"] == calls
    if not store:
        with pytest.raises(InvalidInput, match="item_reference"):
            responses_to_chat.to_chat({"input": [reference]})


def test_tool_search_by_the_client_round_trips() -> None:
    request = {"input": "hi", "tools": [{"type": "tool_search", "execution": "client"}]}
    calls = [tool_call("c", "tool_search", {"query": "eyes"})]
    message = {"tool_calls": calls, "audio": {"data": ""}}  # Snowflake sends every field, with empty values
    (item,) = responses_output.from_chat({"choices": [{"message": message}]}, request)["output"]
    assert (item["type"], item["arguments"]) == ("tool_search_call", {"query": "eyes"})
    found = {**item, "type": "tool_search_output", "tools": [{"type": "function", "name": "look"}]}
    chat = responses_to_chat.to_chat({**request, "input": [item, found]})
    assert [tool["function"]["name"] for tool in chat["tools"]] == ["tool_search", "look"]
    assert (chat["messages"][0]["tool_calls"], chat["messages"][1]["content"]) == (calls, "Tools found: look")


async def test_optional_web_search_is_reported_as_ignored() -> None:
    tools = [{"type": "web_search"}, {"type": "function", "name": "look"}]
    async with endpoint("openai", only_chat(completion("hi"))) as (_, send):
        response = await send(call("responses", input="hi", tools=tools))
        assert response.headers["x-meshnode-ignored-tools"] == "web_search"
        for required in ({"tools": tools[:1]}, {"tools": tools, "tool_choice": tools[0]}):
            with pytest.raises(InvalidInput, match="web_search"):
                await send(call("responses", input="hi", **required))


async def test_request_adapts_to_the_server() -> None:
    async def strict(request, write) -> None:
        errors = {"max_tokens": "use max_completion_tokens", "reasoning_effort": "unknown: reasoning_effort"}
        error = next((message for name, message in errors.items() if name in request.json), None)
        await (whole(400, {"error": {"message": error}}) if error else completion("hi"))(request, write)

    async with endpoint("openai", only_chat(strict)) as (stub, send):
        assert (await send(call("messages", max_tokens=5, thinking={"type": "disabled"}))).status == 200
        stub.asked.clear()
        await send(call("messages", max_tokens=5))
        assert [request.json["max_completion_tokens"] for request in stub.asked] == [5]


def mutations(value):
    """Yield copies of a JSON value with one element replaced by a value of another type."""
    yield from (None, 7, "x", [[]], {})
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        for changed in mutations(value[key]):
            mutated = copy.copy(value)
            mutated[key] = changed
            yield mutated


def test_malformed_requests_raise_only_invalid_input() -> None:
    chat = anthropic_to_chat.to_chat(TOOL_LOOP)
    for translate, request in (
        (lambda body: to_standard_chat(anthropic_to_chat.to_chat(body)), TOOL_LOOP),
        (lambda body: to_gemini(body, "m"), chat),
        (to_messages, chat),
        (responses_to_chat.to_chat, {"input": HELLO, "tools": [{"type": "custom", "name": "a"}], "text": {}}),
    ):
        for mutated in mutations(request):
            with suppress(InvalidInput):
                assert translate(mutated).keys() & {"messages", "contents"}
