"""Exports spans to an OpenTelemetry collector over OTLP/HTTP. Needs the extra: pip install 'meshnode[otel]'.

    meshnode start --otlp http://collector:4318

Span ids are preserved, so spans from all nodes form one trace. A thread sends them in batches. If the collector is
down, spans are dropped and the node is unaffected.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import starmap
from urllib.parse import urlsplit

from meshnode.core.tracing import Span, SpanRecorder
from meshnode.errors import ConfigError

try:
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.trace import ReadableSpan
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
    from opentelemetry.sdk.util.instrumentation import InstrumentationScope
    from opentelemetry.trace import SpanContext, SpanKind, Status, StatusCode, TraceFlags
    from opentelemetry.util.types import AttributeValue
except ImportError as error:
    raise ConfigError(f"OpenTelemetry is not installed ({error.name}): pip install 'meshnode[otel]'") from None

_TYPES: Mapping[str, Callable[[str], AttributeValue]] = {
    "gen_ai.request.stream": lambda value: value == "true",
    "gen_ai.request.temperature": float,
    "gen_ai.request.top_p": float,
    "gen_ai.request.max_tokens": int,
    "gen_ai.request.seed": int,
    "gen_ai.response.finish_reasons": lambda value: value.split(","),
    "gen_ai.response.time_to_first_chunk": float,
    "gen_ai.usage.input_tokens": int,
    "gen_ai.usage.output_tokens": int,
    "gen_ai.usage.cache_read.input_tokens": int,
}

HTTP_PORT, GRPC_PORT = 4318, 4317
QUEUED = 4096
TIMEOUT_S = 5.0


def traces_url(given: str) -> str:
    """Return the traces URL for an address such as "collector" or "http://collector:4318".

    A custom path is preserved. Raises ConfigError for the gRPC port.
    """
    url = urlsplit(given if "://" in given else f"http://{given}")
    if url.path.rstrip("/") and not url.path.rstrip("/").endswith("/otlp"):
        return given
    if url.port == GRPC_PORT:
        raise ConfigError(f"otlp {given}: at {GRPC_PORT} collectors expect gRPC; use the HTTP port, {HTTP_PORT}")
    netloc = url.netloc if url.port or "://" in given else f"{url.netloc}:{HTTP_PORT}"
    return f"{url.scheme}://{netloc}{url.path.rstrip('/')}/v1/traces"


def export(spans: SpanRecorder, endpoint: str, *, exporter: SpanExporter | None = None) -> Callable[[], None]:
    """Export finished spans to `endpoint` or `exporter`. Return a blocking function that flushes and stops.

    Raises ConfigError; see `traces_url`.
    """
    resource = Resource.create({"service.name": "meshnode", "service.instance.id": spans.node})
    resource = resource.merge(OTELResourceDetector().detect())  # OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES win
    processor = BatchSpanProcessor(
        exporter or OTLPSpanExporter(traces_url(endpoint), timeout=TIMEOUT_S),
        max_queue_size=QUEUED,
        export_timeout_millis=TIMEOUT_S * 1000,
    )
    stop = spans.listen(lambda span: processor.on_end(convert(span, resource)))

    def close() -> None:
        stop()
        processor.shutdown()  # type: ignore[no-untyped-call] # the library left this one untyped

    return close


def convert(span: Span, resource: Resource) -> ReadableSpan:
    """Convert a span to OpenTelemetry's type. The error code becomes the status description."""
    status = Status(StatusCode.ERROR, span.error) if span.error else Status(StatusCode.OK)
    return ReadableSpan(
        span.name,
        _context(span.trace, span.id),
        parent=_context(span.trace, span.parent) if span.parent else None,
        resource=resource,
        attributes=dict(starmap(_attribute, span.attributes.items())),
        # Only model calls are client spans.
        kind=SpanKind.CLIENT if "gen_ai.operation.name" in span.attributes else SpanKind.INTERNAL,
        status=status,
        start_time=span.start_ns,
        end_time=span.start_ns + int(span.seconds * 1e9),
        instrumentation_scope=InstrumentationScope("meshnode"),
    )


def _attribute(name: str, value: str) -> tuple[str, AttributeValue]:
    """Prefix our own attributes with "meshnode.", and cast semantic-convention ones to their specified type."""
    return (name, _TYPES.get(name, str)(value)) if "." in name else (f"meshnode.{name}", value)


def _context(trace: str, span: str) -> SpanContext:
    return SpanContext(int(trace, 16), int(span, 16), is_remote=False, trace_flags=TraceFlags(TraceFlags.SAMPLED))
