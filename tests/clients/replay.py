"""Replays the vendor traffic recorded in Pydantic AI's test cassettes through a node.

usage: make replay CASSETTES=DIR    (a clone of github.com/pydantic/pydantic-ai)

Each successful exchange in a format that the gateway speaks is used in three ways:

    pass-through    request and response must arrive unchanged, except for the model name and usage options
    response        translated for each other client API and read by its official SDK: same text and tool calls
    request         translated for each other upstream: valid for its SDK's types, with all text and inline media
"""

from __future__ import annotations

import json
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import anthropic
import openai
import requests
import yaml
from openai.lib.streaming.chat import ChatCompletionStreamState

from meshnode.models.middleware.retry import ModelRetryPolicy
from tests.clients import upstreams
from tests.clients.harness import API_KEY, UPSTREAMS, gateway
from tests.clients.sdk_schemas import validate
from tests.support.internals import node_behind

PATHS = {"chat": "chat/completions", "responses": "responses", "messages": "messages"}
_SUFFIXES = {**{name: f"/{path}" for name, path in PATHS.items()}, "gemini": "enerateContent"}
_HELLO = [{"role": "user", "content": "Hello"}]


class Exchange(NamedTuple):
    """A recorded request and its response: a JSON object, or the text of a stream."""

    name: str
    protocol: str
    request: dict[str, Any]
    response: Any


def exchanges(folder: Path) -> Iterator[Exchange]:
    for path in sorted(folder.glob("**/cassettes/**/*.yaml")):
        text = path.read_text()
        if not any(suffix in text for suffix in _SUFFIXES.values()):
            continue
        try:
            interactions = yaml.load(text, yaml.CSafeLoader).get("interactions") or ()
        except yaml.YAMLError:
            print(f"skipped {path.name}: not plain YAML")
            continue
        for number, recorded in enumerate(interactions):
            request, response = recorded.get("request", {}), recorded.get("response", {})
            url = request.get("uri", "").partition("?")[0]
            protocol = next((name for name, suffix in _SUFFIXES.items() if url.endswith(suffix)), None)
            if protocol and response["status"]["code"] == 200 and "parsed_body" in request:
                body = response.get("parsed_body") or response["body"]["string"]
                body = body.decode(errors="replace") if isinstance(body, bytes) else body
                yield Exchange(f"{path.stem}#{number}", protocol, request["parsed_body"], body)


def payloads(response: Any) -> list[dict[str, Any]]:
    """Return the events of a stream, or a buffered response as a single event."""
    return (
        list(map(json.loads, re.findall(r"(?m)^data: ?(\{.*)", response))) if isinstance(response, str) else [response]
    )


def output_of(protocol: str, response: Any) -> tuple[str, list[Any]]:
    """Return the text and tool calls of a response, without using the gateway's code."""
    text, calls = "", defaultdict(lambda: ["", ""])
    for event in payloads(response):
        if protocol == "gemini":
            for part in (event.get("candidates") or [{}])[0].get("content", {}).get("parts", ()):
                text += "" if part.get("thought") else part.get("text", "")
                if call := part.get("functionCall"):
                    calls[len(calls)] = [call["name"], json.dumps(call.get("args", {}))]
        elif protocol == "chat":
            choice = (event.get("choices") or [{}])[0]
            message = choice.get("message") or choice.get("delta") or {}
            content = message.get("content") or message.get("refusal") or ""
            text += content if isinstance(content, str) else "".join(part.get("text", "") for part in content)
            for at, call in enumerate(message.get("tool_calls") or ()):
                entry = calls[at if "message" in choice else call.get("index")]
                entry[0] += call["function"].get("name") or ""
                entry[1] += call["function"].get("arguments") or ""
        elif protocol == "responses":
            for at, item in enumerate(event["output"]):
                if item["type"] == "message":
                    text += "".join(part.get("text") or part["refusal"] for part in item["content"])
                elif item["type"] == "function_call":
                    calls[at] = [item["name"], item["arguments"]]
        else:
            blocks = event.get("content") or [event.get("content_block") or event.get("delta") or {}]
            for at, block in enumerate(blocks, event.get("index", 0)):
                text += block.get("text") or ""
                if block.get("type") == "tool_use":
                    calls[at] = [block["name"], json.dumps(block["input"]) if block["input"] else ""]
                elif at in calls:
                    calls[at][1] += block.get("partial_json", "")
    return text, [(name, json.loads(arguments or "{}") or {}) for name, arguments in calls.values()]


def content_of(value: Any, field: str = "") -> Iterator[str]:
    """Yield a request's texts and media, except reasoning, which only its own vendor can read."""
    if isinstance(value, list):
        for one in value:
            yield from content_of(one, field)
    elif isinstance(value, dict) and value.get("type") not in ("reasoning", "thinking", "redacted_thinking"):
        for name in value.keys() - {"tools", "reasoning_details", "annotations", "citations", "prediction"}:
            yield from content_of(value[name], name)
    elif isinstance(value, str) and re.fullmatch("text|content|system|instructions|output|.*data|.*url", field):
        yield "" if value.startswith("data:text/") else value.rpartition(";base64,")[2].strip()  # text may be decoded


class Replay:
    """Plays both the client and the vendor. Each check returns "ok", or an outcome and its reason."""

    def __init__(self) -> None:
        self.response: Any = None
        self.received: Any = None

    def connect(self, url: str) -> None:
        self.url = url
        self.http = requests.Session()
        self.http.headers.update({"authorization": f"Bearer {API_KEY}", "cache-control": "no-cache, no-store"})
        self.openai = openai.OpenAI(base_url=f"{url}/v1", api_key=API_KEY, max_retries=0)
        self.anthropic = anthropic.Anthropic(base_url=url, api_key=API_KEY, max_retries=0)

    def respond(self, protocol: str, path: str, request: dict[str, Any]) -> tuple[int, Any]:
        self.received = request
        if self.response is not None:
            return 200, self.response
        return upstreams.respond(protocol, path, {"model": "m", "messages": [], "contents": []}, translated=False)

    def post(self, exchange: Exchange, **changes: Any) -> requests.Response:
        return self.http.post(f"{self.url}/v1/{PATHS[exchange.protocol]}", json=exchange.request | changes, timeout=60)

    def pass_through(self, exchange: Exchange, protocol: str) -> str:
        self.response = exchange.response
        usage = {"stream_options": {"include_usage": True}}
        changes = usage if protocol == "chat" and exchange.request.get("stream") else {}
        response = self.post(exchange, model=protocol, **changes)
        if not response.ok:
            return f"failed: {response.text}"
        if self.received != exchange.request | changes | {"model": UPSTREAMS[protocol][1]}:
            return "failed: the request changed"
        body = response.content.decode() if isinstance(exchange.response, str) else response.json()
        return "ok" if payloads(body) == payloads(exchange.response) else "failed: the response changed"

    def translate_response(self, exchange: Exchange, api: str) -> str:
        self.response = exchange.response
        try:
            response = self.read(api, exchange.protocol, isinstance(exchange.response, str))
        except (openai.APIError, anthropic.APIError) as error:
            return f"rejected: {error}"
        same = output_of(api, response.to_dict(warnings=False)) == output_of(exchange.protocol, exchange.response)
        return "ok" if same else "failed: the output changed"

    def read(self, api: str, model: str, stream: bool) -> Any:
        """Request a response with the official SDK, using its accumulator for a stream."""
        if api == "chat":
            response = self.openai.chat.completions.create(model=model, messages=_HELLO, stream=stream)
            if not stream:
                return response
            state = ChatCompletionStreamState()
            for chunk in response:
                state.handle_chunk(chunk)
            return state.current_completion_snapshot
        resource = self.anthropic.messages if api == "messages" else self.openai.responses
        fields = {"messages": _HELLO, "max_tokens": 99} if api == "messages" else {"input": _HELLO}
        if not stream:
            return resource.create(model=model, **fields)
        with resource.stream(model=model, **fields) as events:
            if api == "messages":
                return events.get_final_message()
            return list(events)[-1].response

    def translate_request(self, exchange: Exchange, protocol: str) -> str:
        self.response = None
        response = self.post(exchange, model=protocol, stream=False)
        if not response.ok:
            message = response.json()["error"]["message"]
            return f"{'rejected' if re.search(': [a-z_]+: ', message) else 'failed'}: {message}"
        try:
            validate(protocol, self.received)
        except ValueError as error:  # the vendor would reject another vendor's extension by name
            is_extension = str(error).removeprefix("unknown field request.") in exchange.request
            return f"{'rejected' if is_extension else 'failed'}: {error}"
        sent = json.dumps(self.received)
        lost = [text for text in content_of(exchange.request) if json.dumps(text)[1:-1] not in sent]
        return f"failed: lost {lost[0][:60]!r}" if lost else "ok"


def main(folder: str) -> None:
    replay, totals = Replay(), defaultdict(Counter)
    with gateway({name: name for name in UPSTREAMS}, replay.respond) as (url, mesh):
        node_behind(mesh).models._dispatcher.retry_policy = ModelRetryPolicy(attempts=1)  # a recording never changes
        replay.connect(url)
        for exchange in exchanges(Path(folder)):
            own, checks = exchange.protocol, []
            if own in PATHS:
                checks.append((replay.pass_through, own))
                skipped = (own, "responses", "responses-only")
                checks += [(replay.translate_request, name) for name in UPSTREAMS if name not in skipped]
            if own != "responses":
                checks += [(replay.translate_response, api) for api in PATHS if api != own]
            for check, target in checks:
                try:
                    outcome = check(exchange, target)
                except Exception as error:
                    outcome = f"failed: {error!r}"
                totals[check.__name__][outcome.partition(":")[0]] += 1
                if outcome != "ok":
                    print(check.__name__, f"{own}->{target}", exchange.name, " ".join(outcome.split())[:300], sep="\t")
                    for endpoint in node_behind(mesh).models._endpoints.values():
                        endpoint.try_again()  # recorded failures must not open the circuit breaker
    for name, counts in totals.items():
        print(f"{name}: {counts.total()} checks, {dict(counts)}")


if __name__ == "__main__":
    main(*sys.argv[1:])
