"""Vendor SDKs get clear, native errors when the model server misbehaves."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.meshnode.gateway.conftest import SPARE_MODELS, Served
from tests.meshnode.gateway.vendors import STREAMED_MESSAGE, TEXT, named, vendor_response
from tests.meshnode.models.stub import StubHandler, chunk, events, raw, silence, whole
from tests.support.internals import node_behind
from tests.support.lazy import anthropic, openai

MESSAGES = [{"role": "user", "content": "Say hello."}]
HTML = {"content-type": "text/html"}
SECRET = "sk-of-the-endpoint-1234"


@pytest.fixture
def server(served: Served) -> Iterator[Served]:
    yield served
    served.server.answer_by(vendor_response)


@pytest.fixture
def faulty(numbers: Iterator[int]) -> str:
    """The name of an unused model."""
    return f"faulty-{next(numbers)}"


@pytest.fixture(scope="module")
def numbers() -> Iterator[int]:
    return iter(range(SPARE_MODELS))


@pytest.fixture(scope="module")
def of_openai(served: Served) -> Iterator[openai.OpenAI]:
    with openai.OpenAI(base_url=served.reach.base, api_key=served.reach.key) as client:
        yield client


@pytest.fixture(scope="module")
def of_anthropic(served: Served) -> Iterator[anthropic.Anthropic]:
    base = served.reach.base.removesuffix("/v1")
    with anthropic.Anthropic(base_url=base, api_key=served.reach.key) as client:
        yield client


@pytest.mark.parametrize(
    ("way", "told"),
    [
        (whole(200, b"<html><body>Welcome to nginx!</body></html>", HTML), "text/html|not JSON|no JSON"),
        (whole(502, b"<html><body>Bad Gateway</body></html>", HTML), "502|Bad Gateway"),
        (raw(b"", then_close=True), "hung up|broke off|closed"),
        (raw(b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{", then_close=True), "hung up|broke off|closed"),
        (raw(b"\x16\x03\x01 no HTTP \r\n\r\n", then_close=True), "HTTP"),
        (silence, "within|in time"),
    ],
    ids=["HTML", "HTML with a status", "nothing", "half an answer", "no HTTP", "for ever"],
)
def test_invalid_response_raises_a_clear_error(
    server: Served,
    of_openai: openai.OpenAI,
    of_anthropic: anthropic.Anthropic,
    faulty: str,
    way: StubHandler,
    told: str,
) -> None:
    server.server.answer_by(way)
    model = "short-timeout" if way is silence else faulty
    with pytest.raises(openai.InternalServerError, match=told):
        of_openai.chat.completions.create(model=model, messages=MESSAGES)
    with pytest.raises(anthropic.InternalServerError, match=told):
        of_anthropic.messages.create(model=model, messages=MESSAGES, max_tokens=9)
    server.server.answer_by(vendor_response)
    assert of_openai.chat.completions.create(model="small", messages=MESSAGES).choices[0].message.content == TEXT


@pytest.mark.parametrize("end", [b"", None], ids=["breaks off", "stops for ever"])
def test_truncated_openai_stream_raises(
    server: Served, of_openai: openai.OpenAI, faulty: str, end: bytes | None
) -> None:
    if end is None:

        async def stall(request: object, write: object) -> None:
            await events(chunk("Hel"), end=b"1\r\n:\r\n")(request, write)  # type: ignore[arg-type]
            await silence(request, write)  # type: ignore[arg-type]

        server.server.answer_by(stall)
    else:
        server.server.answer_by(events(chunk("Hel"), end=end))
    model = "short-gap" if end is None else faulty
    stream = of_openai.chat.completions.create(model=model, messages=MESSAGES, stream=True)
    assert next(stream).choices[0].delta.content == "Hel"
    with pytest.raises(openai.APIError):
        next(stream)


def test_truncated_anthropic_stream_raises(server: Served, of_anthropic: anthropic.Anthropic, faulty: str) -> None:
    start, block, word, *_ = STREAMED_MESSAGE
    server.server.answer_by(named(start, block, word, end=b""))
    with of_anthropic.messages.stream(model=faulty, messages=MESSAGES, max_tokens=9) as stream:
        texts = stream.text_stream
        assert next(texts) == "Hel"
        with pytest.raises(anthropic.APIStatusError, match=r"closed the connection|broke off"):
            next(texts)


def test_upstream_key_is_never_leaked(
    server: Served, of_openai: openai.OpenAI, caplog: pytest.LogCaptureFixture
) -> None:
    error_body = {"error": {"message": f"Incorrect API key provided: {SECRET}", "code": "invalid_api_key"}}
    server.server.answer_by(whole(401, error_body))
    with pytest.raises(openai.InternalServerError, match="rejected the node's API key") as raised:
        of_openai.chat.completions.create(model="small", messages=MESSAGES)
    assert SECRET not in str(raised.value.body)
    spans = node_behind(server.mesh).spans
    assert spans is not None
    assert SECRET not in str(vars(spans)) + caplog.text
