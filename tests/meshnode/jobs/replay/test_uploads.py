"""A request about an uploaded file is replayed if the file has the same content, whatever id it got."""

import json
import secrets

import pytest

from meshnode.jobs.replay.own_values import OwnValues
from meshnode.jobs.replay.uploads import Uploads
from tests.meshnode.jobs.replay.conftest import Job, sample
from tests.meshnode.models.stub import Stub, whole

SCRIPT = """
import asyncio, sys, urllib.request, json, aiohttp, httpx, requests, urllib3
base, text = sys.argv[1:]
url = base + "/files"

def with_urllib(file):
    body, kind = urllib3.encode_multipart_formdata({"file": file})
    return json.load(urllib.request.urlopen(urllib.request.Request(url, body, {"content-type": kind})))

async def with_aiohttp(file):
    form = aiohttp.FormData()
    form.add_field("file", file[1], filename=file[0])
    async with aiohttp.ClientSession() as session:
        return await (await session.post(url, data=form)).json(content_type=None)

for number, upload in enumerate([
    with_urllib,
    lambda file: asyncio.run(with_aiohttp(file)),
    lambda file: httpx.post(url, files={"file": file}).json(),
    lambda file: requests.post(url, files={"file": file}).json(),
]):
    part = {"type": "file", "file": {"file_id": upload(("a.pdf", f"{text} {number}".encode()))["id"]}}
    request = {"model": "gpt-4o", "messages": [{"role": "user", "content": [part]}]}
    print(requests.post(base + "/chat/completions", json=request).json()["choices"])
"""


@pytest.mark.sweep
@pytest.mark.parametrize("new_id", [lambda: f"file-{secrets.token_hex(8)}", lambda: "a-chosen-name"])
async def test_only_the_same_content_is_replayed(job: Job, new_id) -> None:
    async def respond(request, write):
        handler = whole(200, json.dumps({"id": new_id()}).encode()) if request.path.endswith("/files") else sample
        await handler(request, write)

    async with Stub(respond) as vendor:
        first, _ = await job.output(SCRIPT, vendor.base, "report")
        second, unchanged = await job.output(SCRIPT, vendor.base, "report")
        _, changed = await job.output(SCRIPT, vendor.base, "revised")
    assert (second, unchanged.report.replayed, changed.report.replayed) == (first, 4, 0)


def masked_after_chunks(*chunks: tuple[int, bytes]) -> bytes:
    uploads = Uploads(OwnValues({}).mask)
    name = f"files/{secrets.token_hex(6)}"
    url = f"https://a.test/upload/v1beta/files?upload_id={secrets.token_hex(6)}"
    for chunk in chunks:
        response = json.dumps({"file": {"name": name}}).encode() if chunk is chunks[-1] else b""
        uploads.add(url, {"x-goog-upload-offset": str(chunk[0])}, chunk[1], response)
    return uploads.mask(f'{{"fileUri":"https://a.test/v1beta/{name}"}}'.encode())[0]


def test_every_chunk_of_a_resumable_upload_counts() -> None:
    assert masked_after_chunks((0, b"ab"), (2, b"c")) == masked_after_chunks((0, b"abc"))
    assert masked_after_chunks((0, b"ab"), (2, b"c")) != masked_after_chunks((0, b"xy"), (2, b"c"))
    assert masked_after_chunks((2, b"c")) != masked_after_chunks((2, b"c"))


def test_a_temporary_name_is_ignored_but_not_a_code_in_the_content() -> None:
    def masked(name: str, content: str) -> bytes:
        own = OwnValues({})
        code = secrets.token_hex(4)
        own.add_code(code)
        uploads = Uploads(own.mask)
        form = f'--x\r\nContent-Disposition: form-data; filename="{name}"\r\n\r\n{content}\r\n--x--'.format(code)
        headers = {"content-type": 'multipart/form-data; boundary="x"'}
        uploads.add("https://a.test/v1/files", headers, form.encode(), b'{"id":"file-1"}')
        return uploads.mask(b'{"file_id":"file-1"}')[0]

    assert masked("tmp{}.pdf", "report") == masked("tmp{}.pdf", "report")
    assert masked("a.pdf", "report {}") != masked("a.pdf", "report {}")


@pytest.mark.parametrize("response", [b"", b"[]", b'{"id":5}', b'{"id":"1"}', b'{"file":"a"}', b"\xff"])
def test_an_unexpected_response_masks_nothing(response: bytes) -> None:
    uploads = Uploads(OwnValues({}).mask)
    uploads.add("https://a.test/v1/files", {"content-type": "multipart/form-data; boundary=x"}, b"", response)
    assert uploads.mask(b'{"n":1}') == (b'{"n":1}', [])
