"""The hooks in a job's Python, with real HTTP clients and real servers."""

from __future__ import annotations

import json
import ssl

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.jobs.startup._meshnode_apis import may_be_model_path, recognize
from meshnode.jobs.startup._meshnode_redirect import is_direct
from meshnode.models.http_client.responses import AWS_EVENTS, EVENTS
from meshnode.models.responses.other_formats import payloads_of, usage_of
from tests.meshnode.jobs.replay.conftest import Job, sample
from tests.meshnode.jobs.replay.vendors import aws_chunk
from tests.meshnode.models.stub import Stub
from tests.support.certificates import write_certificate

CLIENTS = """
import asyncio, http.client, json, ssl, sys, urllib.error, urllib.request
from urllib.parse import urlsplit
import aiohttp, httpx, httpx2, requests

authority, *urls = sys.argv[1:]
context = ssl.create_default_context(cafile=authority)
JSON = {"content-type": "application/json", "authorization": "Bearer mine"}

def bare(url, body):
    parts = urlsplit(url)
    connection = http.client.HTTPSConnection(parts.netloc, context=context)
    connection.putrequest("POST", parts.path)
    for name, value in {**JSON, "content-length": len(body)}.items():
        connection.putheader(name, value)
    connection.endheaders()
    connection.send(body[:5])
    connection.send(body[5:])
    return connection.getresponse().read()

async def with_aiohttp(url, body):
    async with aiohttp.ClientSession(headers=JSON) as session, session.post(url, data=body, ssl=context) as response:
        return await response.read()

async def with_httpx(url, body):
    async with httpx2.AsyncClient(verify=context, trust_env=False) as client:
        return (await client.post(url, content=body, headers=JSON)).content

opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
session = requests.Session()
session.trust_env = False

def with_requests(url, body):
    return session.post(url, body, headers=JSON, verify=authority).content

def unverified(url, body):
    return httpx.post(url, content=body, headers=JSON, verify=False, trust_env=False).content

clients = {
    "http.client": (bare, ConnectionError),
    "urllib": (lambda url, body: opener.open(urllib.request.Request(url, body, JSON)).read(), urllib.error.URLError),
    "requests": (with_requests, requests.ConnectionError),
    "httpx": (unverified, httpx.ConnectError),
    "httpx2": (lambda url, body: asyncio.run(with_httpx(url, body)), httpx2.ConnectError),
    "aiohttp": (lambda url, body: asyncio.run(with_aiohttp(url, body)), aiohttp.ClientConnectionError),
}
found = {}
for name, (send, refused) in clients.items():
    for url in urls:
        body = json.dumps({"model": "gpt-4o", "messages": [{"role": "user", "content": name}]}).encode()
        try:
            found.setdefault(name, []).append(json.loads(send(url, body))["choices"][0]["message"]["content"])
        except refused:
            found[name].append("refused")
print(json.dumps(found))
"""


async def test_each_client_is_redirected_with_its_own_tls_settings_and_only_for_models(job: Job, tmp_path) -> None:
    certificate, key = write_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    async with Stub(sample, tls=context) as vendor, Stub(sample, tls=context) as exempt:
        job.options = {"direct": [f"localhost:{exempt.port}"]}
        urls = [f"{vendor.base}/chat/completions", f"{vendor.base}/tickets", f"{exempt.base}/chat/completions"]
        arguments = (str(certificate), *urls, "https://127.0.0.1:1/v1/chat/completions")
        first, second = [json.loads((await job.output(CLIENTS, *arguments))[0]) for _ in range(2)]
    same = {name: [one == other for one, other in zip(first[name], second[name], strict=True)] for name in first}
    assert list(same.values()) == [[True, False, False, True]] * 6, same
    assert {texts[-1] for texts in first.values()} == {"refused"}
    assert len(await job.rows()) == 6
    assert {one.headers["authorization"] for one in vendor.asked} == {"Bearer mine"}
    assert {one.headers["host"] for one in vendor.asked} == {f"127.0.0.1:{vendor.port}"}
    assert not [name for one in (*vendor.asked, *exempt.asked) for name in one.headers if "meshnode" in name]


async def test_a_hook_that_cannot_be_installed_is_reported(job: Job) -> None:
    script = "import sys; sys.__stderr__ = sys.stdout; open('httpx.py', 'w').close(); import httpx"
    output, _ = await job.output(script)
    assert "warning: this version of httpx has no HTTPTransport.handle_request" in output


@pytest.mark.parametrize(
    ("path", "body", "model", "stream"),
    [
        ("/openai/deployments/mine/chat/completions", {"messages": [], "model": "other"}, "mine", False),
        ("/v1/responses", {"model": "a", "input": "hi", "stream": True}, "a", True),
        ("/v1/projects/p/publishers/anthropic/models/claude@1:streamRawPredict", {"messages": []}, "claude@1", True),
        ("/model/arn%3Aaws%2Fa/converse-stream", {}, "arn:aws/a", True),
        ("/api/chat", {"model": "a", "messages": []}, "a", True),
        ("/api/embeddings", {"model": "a", "prompt": "hi"}, "a", False),
        ("/hf-inference/models/org/a/pipeline/feature-extraction", {"inputs": "hi"}, "org/a", False),
        ("/", {"inputs": "hi", "parameters": {}}, "", False),
        ("/", {"inputs": "hi"}, None, None),
        ("/v1/messages", {"messages": [{"to": "+1", "text": "hi"}]}, None, None),
        ("/surveys/1/responses", {"input": "yes"}, None, None),
        ("/api/chat", {"message": "hi"}, None, None),
        ("/v1/chat/completions", [], None, None),
    ],
)
def test_a_request_is_recognized_by_its_path_and_body(path, body, model, stream) -> None:
    request = recognize(f"https://host{path}", path, json.dumps(body).encode())
    assert may_be_model_path(path)
    assert (request and request.model, request and request.stream) == (model, stream)


def test_a_server_is_exempt_by_its_name_domain_or_port() -> None:
    exempt = ["Example.com", "localhost:8000"]
    urls = ["https://a.example.com/", "http://127.0.0.1:8000/", "https://notexample.com/", "http://localhost:8001/"]
    assert [is_direct(url, exempt) for url in urls] == [True, True, False, False]


@given(st.binary(max_size=40), st.integers(0, 200), st.sampled_from([AWS_EVENTS, EVENTS, "application/json"]))
def test_a_damaged_response_is_read_without_an_exception(noise, at, content_type) -> None:
    valid = aws_chunk({"usage": {"input_tokens": 1}}) + b'data: {"usage": {"billed_units": 3}}\n\n'
    assert usage_of(payloads_of(valid[:at] + noise + valid[at:], content_type), {}).prompt in (0, 1)
