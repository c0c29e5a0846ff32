"""The gateway with a fake model service: API keys, CORS, errors, streaming and disconnects."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator

import httpx
import pytest

from meshnode.errors import MeshTimeout, Overloaded, RemoteError, Unreachable
from meshnode.gateway import app
from meshnode.gateway.app import ModelGateway
from meshnode.gateway.authentication import GatewayKeys
from meshnode.gateway.http import protocol as http_protocol
from meshnode.gateway.http.server import HttpServer, listen
from meshnode.models.request_types import Answer, Call
from meshnode.server.app import build
from tests.meshnode.gateway.standin import Pieces, StandIn
from tests.meshnode.server.standin import PATIENCE_S, TOKEN
from tests.meshnode.server.standin import StandIn as StandInNode

KEY = "the-models-key"
PAGE = "http://localhost:3000"
CHAT = {"model": "small", "messages": [{"role": "user", "content": "Hi"}]}
FORMS = ("chat/completions", "embeddings", "responses", "messages")


@pytest.fixture
async def models() -> StandIn:
    return StandIn()


@pytest.fixture
async def server(models: StandIn) -> AsyncIterator[HttpServer]:
    app = build(StandInNode(), token=TOKEN, gateway=ModelGateway(models, GatewayKeys(KEY)), origins=[PAGE])
    server = HttpServer(app, listen("127.0.0.1", 0))
    await server.start()
    yield server
    await server.close()


@pytest.fixture
async def client(server: HttpServer) -> AsyncIterator[httpx.AsyncClient]:
    headers = {"authorization": f"Bearer {KEY}"}
    async with httpx.AsyncClient(
        base_url=f"http://{server.address}/v1/", headers=headers, timeout=PATIENCE_S, verify=False
    ) as client:
        yield client


@pytest.mark.parametrize("path", FORMS)
async def test_request_passes_through_unchanged(client: httpx.AsyncClient, models: StandIn, path: str) -> None:
    body = b'{ "model": "small", "never_heard_of": [1, {"x": null}], "stream": false }'
    headers = {"anthropic-version": "2023-06-01", "openai-organization": "org-1", "cookie": "a=b"}
    response = await client.post(path, content=body, headers=headers)
    assert response.json() == {"said": "hello"}
    assert response.headers["x-request-id"] == "7"
    assert response.headers["x-meshnode-endpoint"] == "a %C3%BC%0A/small"
    assert "set-cookie" not in response.headers
    (call,) = models.calls
    assert (call.body, call.stream, call.headers) == (body, False, {"anthropic-version": "2023-06-01"})


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"authorization": f"Bearer {KEY}"}, 200),
        ({"authorization": f"bearer {KEY}"}, 200),
        ({"x-api-key": KEY}, 200),
        ({"x-api-key": "unused", "authorization": f"Bearer {KEY}"}, 200),
        ({"authorization": f"Bearer {TOKEN}"}, 401),  # the admin token does not grant model access
        ({"authorization": "Bearer"}, 401),
        ({"authorization": KEY}, 401),
        ({"x-api-key": KEY[:-1]}, 401),
        ({}, 401),
    ],
)
async def test_gateway_requires_the_model_key(
    server: HttpServer, models: StandIn, headers: dict[str, str], status: int
) -> None:
    async with httpx.AsyncClient(base_url=f"http://{server.address}", timeout=PATIENCE_S, verify=False) as client:
        assert (await client.get("/v1/models", headers=headers)).status_code == status
        response = await client.post("/v1/chat/completions", json=CHAT, headers=headers)
        assert response.status_code == status
        assert len(models.calls) == (status == 200)
        if status == 401:
            assert response.json()["error"]["code"] == "invalid_api_key"
            assert "meshnode models env" in response.json()["error"]["message"]
            assert not any(secret in response.text for secret in (KEY[:-1], TOKEN))
        # The model key grants no other access.
        assert (await client.post("/leave", headers=headers)).status_code == (202 if TOKEN in str(headers) else 401)


@pytest.mark.parametrize("said", ["usr=alice", "alice", "user=alice&rnu=x", "&".join(f"user=a{n}" for n in range(9))])
async def test_invalid_key_suffix_is_rejected(server: HttpServer, models: StandIn, said: str) -> None:
    async with httpx.AsyncClient(base_url=f"http://{server.address}", timeout=PATIENCE_S, verify=False) as client:
        request = {"json": CHAT, "headers": {"x-api-key": f"{KEY}/{said}"}}
        response = await client.post("/v1/chat/completions", **request)
        assert (response.status_code, models.calls) == (401, [])
        assert "/user=NAME" in response.json()["error"]["message"]


async def test_missing_v1_prefix_gets_a_hint(server: HttpServer, models: StandIn) -> None:
    async with httpx.AsyncClient(base_url=f"http://{server.address}", timeout=PATIENCE_S, verify=False) as client:
        response = await client.post("/chat/completions", json=CHAT, headers={"x-api-key": KEY})
        assert (response.status_code, models.calls) == (404, [])
        assert f"under /v1: http://{server.address}/v1" in response.text


async def test_list_and_get_models(client: httpx.AsyncClient) -> None:
    listed = (await client.get("models")).json()
    assert [model["id"] for model in listed["data"]] == ["small"]
    assert (await client.get("models/small")).json() == listed["data"][0]
    unknown = await client.get("models/large")
    assert unknown.status_code == 404
    assert "available: small" in unknown.json()["error"]["message"]


@pytest.mark.parametrize(
    ("body", "told"),
    [
        (b"", "not a valid JSON"),
        (b"{", "not a valid JSON"),
        (b"\xff", "not a valid JSON"),
        (b"[" * 100_000, "not a valid JSON"),
        (b"[]", "not a valid JSON"),
        (b'{"model": 7}', "$.model"),
        (b'{"model": "small", "stream": "yes"}', "$.stream"),
        (b'{"messages": []}', "`model` is missing"),
    ],
)
async def test_malformed_request_returns_400(client: httpx.AsyncClient, body: bytes, told: str) -> None:
    response = await client.post("chat/completions", content=body)
    assert response.status_code == 400
    assert told in response.json()["error"]["message"]
    assert response.json()["error"]["type"] == "invalid_request_error"
    other = await client.post("messages", content=body)
    assert other.json()["type"] == "error"
    assert other.json()["error"]["type"] == "invalid_request_error"


async def test_oversized_body_returns_413(
    client: httpx.AsyncClient, models: StandIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app, "MAX_BODY", 1_000_000)
    response = await client.post("chat/completions", content=json.dumps({**CHAT, "x": "x" * 3_000_000}))
    assert (response.status_code, response.json()["error"]["code"]) == (413, "too_large")
    other = await client.post("messages", content=json.dumps({**CHAT, "x": "x" * 3_000_000}))
    assert other.json()["error"]["type"] == "request_too_large"
    assert not models.calls
    assert (await client.post("chat/completions", json={**CHAT, "x": "x" * 900_000})).status_code == 200


@pytest.mark.parametrize(
    ("error", "status", "openai", "anthropic", "retry"),
    [
        (Unreachable("no endpoint of 'small' is left"), 502, "server_error", "api_error", "false"),
        (MeshTimeout("no answer within 9 s"), 504, "server_error", "timeout_error", "false"),
        (Overloaded("all are busy", retry_after_s=2.0), 429, "rate_limit_error", "rate_limit_error", None),
        (RemoteError("it answered HTML", code="bad_answer"), 502, "server_error", "api_error", "false"),
        (ValueError("inside"), 500, "server_error", "api_error", None),
    ],
)
async def test_errors_use_the_vendor_format(
    client: httpx.AsyncClient,
    models: StandIn,
    error: Exception,
    status: int,
    openai: str,
    anthropic: str,
    retry: str | None,
) -> None:
    async def fail(call: Call) -> Answer:
        raise error

    models.answer = fail
    response = await client.post("chat/completions", json=CHAT)
    assert (response.status_code, response.json()["error"]["type"]) == (status, openai)
    assert response.headers.get("x-should-retry") == retry  # the mesh has already retried
    assert (str(error) in response.text) == (status != 500)  # internal errors are only logged
    assert response.headers.get("retry-after") == ("2" if status == 429 else None)
    assert (await client.post("messages", json=CHAT)).json()["error"]["type"] == anthropic


async def test_upstream_error_is_relayed_with_retries_disabled(client: httpx.AsyncClient, models: StandIn) -> None:
    async def fail(call: Call) -> Answer:
        return Answer(503, b'{"error":{"message":"loading"}}', headers={"retry-after": "3"})

    models.answer = fail
    response = await client.post("chat/completions", json=CHAT)
    assert (response.status_code, response.json()) == (503, {"error": {"message": "loading"}})
    assert (response.headers["retry-after"], response.headers["x-should-retry"]) == ("3", "false")


async def test_buffered_response_is_converted_to_a_stream(client: httpx.AsyncClient, models: StandIn) -> None:
    completion = {"id": "1", "choices": [{"index": 0, "finish_reason": "stop", "message": {"content": "hello"}}]}

    async def respond_without_streaming(call: Call) -> Answer:
        return Answer(200, json.dumps(completion).encode())

    models.answer = respond_without_streaming
    response = await client.post("chat/completions", json={**CHAT, "stream": True})
    assert response.headers["content-type"].startswith("text/event-stream")
    event, done = response.text.strip().split("\n\n")
    assert json.loads(event.removeprefix("data: "))["choices"][0]["delta"] == {"content": "hello"}
    assert done == "data: [DONE]"
    rejected = await client.post("messages", json={**CHAT, "stream": True})
    assert "does not stream" in rejected.json()["error"]["message"]


async def test_joining_node_returns_503(models: StandIn) -> None:
    app = build(StandInNode(), token=TOKEN, gateway=ModelGateway(models, GatewayKeys(KEY), is_open=lambda: False))
    transport = httpx.ASGITransport(app)
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost", verify=False) as client:
        response = await client.post("/v1/messages", json=CHAT, headers={"x-api-key": KEY})
    assert (response.status_code, response.json()["error"]["type"]) == (503, "overloaded_error")
    assert response.headers["retry-after"] == "1"
    assert not models.calls


async def test_unknown_path_lists_the_supported_ones(client: httpx.AsyncClient) -> None:
    response = await client.post("audio/speech", json=CHAT)
    assert response.status_code == 404
    assert "/v1/chat/completions" in response.json()["error"]["message"]
    assert (await client.get("chat/completions")).status_code == 405
    assert (await client.post("models")).status_code == 405


async def test_stream_is_relayed_and_ends_with_its_error(client: httpx.AsyncClient, models: StandIn) -> None:
    pieces = Pieces(b'data: {"a": 1}\n\n', b'data: {"b"', RemoteError("the server broke off"))

    async def stream(call: Call) -> Answer:
        return Answer(200, chunks=pieces)

    models.answer = stream
    response = await client.post("chat/completions", json={**CHAT, "stream": True})
    assert response.headers["content-type"].startswith("text/event-stream")
    first, _, last = response.text.strip().split("\n\n")
    assert first == 'data: {"a": 1}'
    assert json.loads(last.removeprefix("data: "))["error"]["message"] == "the server broke off"
    assert pieces.closed.is_set()
    assert models.calls[0].stream


async def test_disconnect_cancels_the_request(client: httpx.AsyncClient, models: StandIn) -> None:
    models.answer = models.hang
    call = asyncio.create_task(client.post("chat/completions", json={**CHAT, "x": "x" * 300_000}))
    await asyncio.wait_for(models.asked.wait(), PATIENCE_S)
    call.cancel()
    await asyncio.wait_for(models.cancelled.wait(), PATIENCE_S)


async def test_disconnect_closes_the_stream(client: httpx.AsyncClient, models: StandIn) -> None:
    pieces = Pieces(b"data: 1\n\n", None)

    async def stream(call: Call) -> Answer:
        return Answer(200, chunks=pieces)

    models.answer = stream
    async with client.stream("POST", "chat/completions", json={**CHAT, "stream": True}) as response:
        async for line in response.aiter_lines():
            assert line == "data: 1"
            break
    await asyncio.wait_for(pieces.closed.wait(), PATIENCE_S)


async def test_stalled_client_is_disconnected(
    server: HttpServer, models: StandIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_protocol, "STALLED_S", 0.05)
    pieces = Pieces(*[bytes(1_000_000)] * 50)

    async def stream(call: Call) -> Answer:
        return Answer(200, chunks=pieces)

    models.answer = stream
    _, writer = await asyncio.open_connection(*server.address.rsplit(":", 1), limit=1024)
    body = json.dumps({**CHAT, "stream": True}).encode()
    head = f"POST /v1/chat/completions HTTP/1.1\r\nhost: {server.address}\r\nx-api-key: {KEY}\r\n"
    writer.write(f"{head}content-length: {len(body)}\r\n\r\n".encode() + body)
    await asyncio.wait_for(pieces.closed.wait(), PATIENCE_S)
    assert pieces.pieces
    writer.close()


async def test_shutdown_returns_503_to_waiting_clients(
    server: HttpServer, client: httpx.AsyncClient, models: StandIn
) -> None:
    models.answer = models.hang
    call = asyncio.create_task(client.post("messages", json=CHAT))
    await asyncio.wait_for(models.asked.wait(), PATIENCE_S)
    await server.close()
    response = await call
    assert (response.status_code, response.json()["error"]["type"]) == (503, "overloaded_error")


async def test_cors_allows_only_configured_origins(client: httpx.AsyncClient, models: StandIn) -> None:
    preflight_headers = {
        "access-control-request-method": "POST",
        "access-control-request-headers": "authorization,content-type",
    }
    foreign = {"origin": "http://evil.example", "sec-fetch-site": "cross-site", "sec-fetch-mode": "cors"}
    rejected = await client.post("chat/completions", json=CHAT, headers=foreign)
    assert rejected.status_code == 403
    assert "--model-origin http://evil.example" in rejected.json()["error"]["message"]
    assert (
        "access-control-allow-origin"
        not in (await client.options("chat/completions", headers=foreign | preflight_headers)).headers
    )
    assert not models.calls

    page = {**foreign, "origin": PAGE}
    allowed = await client.options("chat/completions", headers=page | preflight_headers)
    assert allowed.status_code == 204
    assert allowed.headers["access-control-allow-headers"] == "authorization,content-type"
    response = await client.post("chat/completions", json=CHAT, headers=page)
    assert (response.status_code, response.headers["access-control-allow-origin"]) == (200, PAGE)
    without = await client.post("chat/completions", json=CHAT, headers=page | {"authorization": ""})
    assert (without.status_code, without.headers["access-control-allow-origin"]) == (401, PAGE)
    # The origin is not allowed outside /v1.
    elsewhere = await client.get(str(client.base_url).replace("/v1/", "/status"), headers=page)
    assert elsewhere.status_code == 403
