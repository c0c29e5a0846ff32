"""Output of `meshnode ask` for failed, partial and delayed responses."""

from __future__ import annotations

import asyncio
import re
import sys
import threading

import pytest

from consensus.machines.ledger import NONE, Rules
from meshnode.errors import UnknownMethod
from meshnode.models.middleware.retry import ModelRetryPolicy
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.gateway.conftest import Served
from tests.meshnode.gateway.vendors import TEXT, vendor_response
from tests.meshnode.models.stub import chunk, events, whole
from tests.support.internals import node_behind, run_on


@pytest.mark.parametrize(
    ("status", "body", "told"),
    [
        (500, {"error": {"message": "Internal CUDA error"}}, "Internal CUDA error"),
        (
            404,
            {"error": {"message": "The model `tiny` does not exist.", "code": "model_not_found"}},
            "its server has no such model; correct `model` in [models.small] (The model `tiny` does not exist.)",
        ),
        (404, {"detail": "Not Found"}, "its server has no such path (404); correct `base` in [models.small]"),
        (400, b"no JSON", "status 400"),
    ],
)
async def test_upstream_error_names_the_endpoint(
    meshnode: CommandLine, served: Served, status: int, body: dict[str, object] | bytes, told: str
) -> None:
    served.server.answer_by(whole(status, body))
    rejected = await meshnode.run("ask", "small", "Hi")
    assert rejected.error.startswith(f"{node_behind(served.mesh).name}/small: {told}")
    if status == 404:
        with pytest.raises(UnknownMethod) as raised:
            await asyncio.to_thread(served.mesh.models.chat, "small", "Hi")
        assert str(raised.value) == rejected.error


async def test_error_after_partial_output_starts_on_a_new_line(meshnode: CommandLine, served: Served) -> None:
    served.server.answer_by(events(chunk("Hel"), end=b""))
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "meshnode", "ask", "small", "Hi"),
        cwd=meshnode.directory,
        env=meshnode.environment,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    out, _ = await process.communicate()
    output, error = out.decode().splitlines()
    assert output == "Hel"
    assert error.startswith(f"error: {node_behind(served.mesh).name}/small: ")


async def test_reports_wait_reason_and_retry_time(
    meshnode: CommandLine, served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = node_behind(served.mesh)
    dispatcher, is_reported = node.models._dispatcher, threading.Event()
    pause = dispatcher.waits.pause

    async def pause_until_reported(model: str, reason: str, _: float) -> None:
        while not is_reported.is_set():  # otherwise the request could fail before the command has polled
            await pause(model, reason, 0.05)

    monkeypatch.setattr(dispatcher, "retry_policy", ModelRetryPolicy(total_s=4))
    monkeypatch.setattr(dispatcher.waits, "pause", pause_until_reported)
    served.server.answer_by(whole(429, {"error": {"message": "Rate limit reached"}}))
    process = await meshnode.start("ask", "small", "Hi")
    try:
        waiting = (await process.stderr.readline()).decode().rstrip()
    finally:
        is_reported.set()
    (error,) = (await process.communicate())[1].decode().splitlines()
    assert waiting == f"waiting: small on {node.name} refuses calls (429: Rate limit reached)"
    assert re.fullmatch(rf"error: {node.name}/small: .*Rate limit reached.*; tried for [\d.]+ s", error)


async def test_reports_the_limit_it_waits_for(meshnode: CommandLine, served: Served) -> None:
    node = node_behind(served.mesh)
    served.server.answer_by(vendor_response)
    run_on(served.mesh, node.models.limits.set("model small", Rules(requests=1)))
    try:
        assert (await meshnode.run("ask", "small", "Hi")).code == 0
        waiting = await meshnode.start("ask", "small", "Hi again")
        assert waiting.stderr is not None
        assert await waiting.stderr.readline() == b"waiting for the limit of small: 1 a minute\n"
    finally:
        run_on(served.mesh, node.models.limits.set("model small", NONE))
    out, err = await waiting.communicate()
    assert (out.decode(), err) == (f"{TEXT}\n", b"")
