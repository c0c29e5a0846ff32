"""Every error code in the vendors' SDKs is attributed to the right party when it arrives with status 200."""

from __future__ import annotations

import json
import re
from importlib.resources import files
from typing import Any, get_args

import pytest

from meshnode.errors import RemoteError
from meshnode.models.request_types import Call
from meshnode.models.responses.upstream_errors import status_of_error
from meshnode.models.responses.verdicts import VERDICT, Verdict, verdict_of, with_verdict
from tests.meshnode.models.stub import Stub, events, whole
from tests.support.model_mesh import mesh


def blame(status: int | None = None, **error: Any) -> str:
    body = json.dumps({"error": {"message": "no", **error}}).encode()
    return Verdict(with_verdict(status or status_of_error(body), {}, body)[VERDICT]).blame


@pytest.mark.parametrize("status", [None, 500])
def test_openais_codes(status: int | None) -> None:
    from openai.types.responses import ResponseError

    codes = get_args(ResponseError.model_fields["code"].annotation)
    others = {code: found for code in codes if (found := blame(status, code=code)) != "request"}
    assert others == dict.fromkeys(("server_error", "rate_limit_exceeded", "vector_store_timeout"), "endpoint")


def test_anthropics_types() -> None:
    from anthropic.types.shared import ErrorType

    others = {name: found for name in get_args(ErrorType) if (found := blame(type=name)) != "request"}
    assert others == {
        **dict.fromkeys(("authentication_error", "billing_error", "permission_error"), "account"),
        **dict.fromkeys(("not_found_error", "rate_limit_error", "timeout_error"), "endpoint"),
        **dict.fromkeys(("api_error", "overloaded_error"), "endpoint"),
    }


def test_googles_statuses_count_as_their_http_equivalents() -> None:
    pytest.importorskip("google.rpc")
    listed = re.findall(r"HTTP Mapping: (\d+).*\n\s*(\w+) =", (files("google.rpc") / "code.proto").read_text())
    expected = {name: blame(int(status)) for status, name in listed if name != "OK"}
    expected |= {"CANCELLED": "endpoint", "ALREADY_EXISTS": "request"}  # the server gave up; a retry cannot help
    assert len(expected) == 16
    assert {name: blame(code=name.lower()) for name in expected} == expected
    assert status_of_error(b'{"error": {"status": "INVALID_ARGUMENT"}}') == 400


FAILED = {"id": "r", "status": "failed", "output": [], "error": {"code": "image_too_large", "message": "too large"}}


async def test_a_failed_response_that_the_request_caused_is_sent_once() -> None:
    async with Stub(whole(200, FAILED)) as stub, mesh({"m": {"base": stub.base}}) as (node,):
        response = await node.models.ask(Call("m", "responses", b'{"input": "hi"}'))
    assert (response.status, len(stub.asked)) == (400, 1)


async def test_a_stream_that_the_request_broke_is_no_outage() -> None:
    failing = events(
        {"type": "response.output_text.delta", "delta": "a"}, {"type": "response.failed", "response": FAILED}
    )
    async with Stub(failing) as stub, mesh({"m": {"base": stub.base}}) as (node,):
        response = await node.models.ask(Call("m", "responses", b'{"input": "hi", "stream": true}', stream=True))
        with pytest.raises(RemoteError) as caught:
            await response.read()
    assert verdict_of(caught.value).blame == "request"
