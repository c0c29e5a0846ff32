"""A provider's errors lose the API key in every API format; generated text is unchanged."""

import pytest

from meshnode.models.middleware.redaction import with_redaction
from meshnode.models.request_types import Answer, Call

KEY = b"madeUp+0123456789"


class Bytewise:
    usage = None

    def __init__(self, body):
        self.body = body

    async def __anext__(self):
        if not self.body:
            raise StopAsyncIteration
        first, self.body = self.body[:1], self.body[1:]
        return first


@pytest.fixture(autouse=True)
def key(monkeypatch):
    monkeypatch.setenv("VENDOR_API_KEY", KEY.decode())


async def received(response):
    async def provider(call):
        return response

    return await (await with_redaction(provider)(Call("m", "chat", b"{}"))).read()


@pytest.mark.parametrize(
    "event",
    [
        b'data: {"error": {"message": "%s"}}',
        b'data: {"type": "error", "message": "%s"}\r\n\r\n',
        b'data: {"type": "response.failed", "response": {"error": {"message": "%s"}}}\n\n',
        b'data: {"choices": [{"delta": {"content": "sk-example-1234"}, "error": {"message": "%s"}}]}\n\n',
        b"event: error\ndata: bad key\ndata: %s\n\n",
    ],
)
async def test_error_events_are_redacted_across_chunks(event):
    text = b'data: {"choices":[{"delta":{"content":"\\"error\\": use Bearer sk-example-1234"}}],"error":null}\n\n'
    assert await received(Answer(200, chunks=Bytewise(text + event % KEY))) == text + event % b"[hidden]"


async def test_error_bodies_are_redacted_in_any_encoding():
    assert await received(Answer(502, b"<p>\xff %s</p>" % KEY)) == b"<p>\xff [hidden]</p>"
    assert await received(Answer(200, b'{"error": "%s"}' % KEY.replace(b"+", rb"\u002B"))) == b'{"error": "[hidden]"}'
