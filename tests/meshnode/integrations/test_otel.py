"""OpenTelemetry span export to a collector over real HTTP."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

import meshnode
from meshnode.core.tracing import Span
from tests.e2e.app import app

pytest.importorskip("opentelemetry.exporter.otlp.proto.http", reason="the extra otel is not installed")


class Collector(HTTPServer):
    def __init__(self) -> None:
        self.bodies: list[bytes] = []
        super().__init__(("127.0.0.1", 0), _Collect)


class _Collect(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        assert isinstance(self.server, Collector)
        body = self.rfile.read(int(self.headers["content-length"]))
        if self.headers.get("content-encoding") == "gzip":
            import gzip

            body = gzip.decompress(body)
        self.server.bodies.append(body)
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *args: object) -> None:
        """Nothing on stderr."""


@pytest.fixture
def collector() -> Iterator[Collector]:
    collector = Collector()
    thread = threading.Thread(target=collector.serve_forever)
    thread.start()
    yield collector
    collector.shutdown()
    collector.server_close()
    thread.join()


async def test_a_collector_gets_the_spans_with_their_ids(collector: Collector, monkeypatch: pytest.MonkeyPatch) -> None:
    from meshnode.integrations import otel

    monkeypatch.setattr(otel, "TIMEOUT_S", 60.0)
    from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

    endpoint = f"http://127.0.0.1:{collector.server_port}"
    async with meshnode.Node(meshnode.Config(name="a", port=0, http=False, otlp=endpoint), app=app) as node:
        await node.call("a", "echo", 1)
        assert node.spans is not None
        ours = [span for span in node.spans.ring if span.name == "echo"]
    sent: dict[str, Any] = {}
    for body in collector.bodies:
        for group in ExportTraceServiceRequest.FromString(body).resource_spans:
            attributes = {one.key: one.value.string_value for one in group.resource.attributes}
            assert (attributes["service.name"], attributes["service.instance.id"]) == ("meshnode", "a")
            sent |= {span.span_id.hex(): span for scope in group.scope_spans for span in scope.spans}
    assert len(ours) == 2  # the caller's span and the handler's
    for span in ours:
        got = sent[span.id]
        assert (got.name, got.trace_id.hex(), got.parent_span_id.hex()) == (span.name, span.trace, span.parent)
        assert got.end_time_unix_nano - got.start_time_unix_nano == int(span.seconds * 1e9)


def test_a_call_to_a_model_keeps_the_names_and_types_of_the_conventions() -> None:
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.trace import SpanKind

    from meshnode.integrations.otel import convert

    attributes = {
        "gen_ai.operation.name": "chat",
        "gen_ai.request.model": "7",
        "gen_ai.request.stream": "true",
        "gen_ai.usage.input_tokens": "9",
        "gen_ai.response.finish_reasons": "stop,length",
        "meshnode.program": "qa",
        "worker": "3",
    }
    sent = convert(Span("a" * 32, "b" * 16, "", "chat small", "node", 1, 0.5, "", attributes), Resource.create())
    assert sent.kind is SpanKind.CLIENT
    assert dict(sent.attributes or {}) == {
        "gen_ai.operation.name": "chat",
        "gen_ai.request.model": "7",
        "gen_ai.request.stream": True,
        "gen_ai.usage.input_tokens": 9,
        "gen_ai.response.finish_reasons": ["stop", "length"],
        "meshnode.program": "qa",
        "meshnode.worker": "3",
    }


async def test_collector_outage_does_not_affect_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    from meshnode.integrations import otel

    monkeypatch.setattr(otel, "TIMEOUT_S", 0.5)
    config = meshnode.Config(name="a", port=0, http=False, otlp="http://127.0.0.1:1/v1/traces")
    async with meshnode.Node(config, app=app) as node:
        assert await node.call("a", "echo", 1) == 1


@pytest.mark.parametrize(
    ("given", "url"),
    [
        ("http://collector:4318", "http://collector:4318/v1/traces"),
        ("http://collector:4318/", "http://collector:4318/v1/traces"),
        ("collector:4318", "http://collector:4318/v1/traces"),
        ("collector", "http://collector:4318/v1/traces"),
        ("https://gateway.example/otlp", "https://gateway.example/otlp/v1/traces"),
        ("http://collector:4318/v1/traces", "http://collector:4318/v1/traces"),
        ("https://other.example/api/traces", "https://other.example/api/traces"),
    ],
)
def test_common_collector_address_forms_are_accepted(given: str, url: str) -> None:
    from meshnode.integrations.otel import traces_url

    assert traces_url(given) == url


def test_the_port_for_grpc_is_refused_with_the_right_one() -> None:
    from meshnode.integrations.otel import traces_url

    with pytest.raises(meshnode.ConfigError, match="expect gRPC; use the HTTP port, 4318"):
        traces_url("http://collector:4317")
