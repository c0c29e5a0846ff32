"""Failover demo: two nodes serve a model behind a third node's gateway, and one server is killed mid-run.

Uses llama.cpp if installed (llama.py), otherwise the embedded model. The OpenAI client has retries disabled, so the
mesh alone must handle the failure.
"""

from __future__ import annotations

import asyncio
import importlib
import importlib.util
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import meshnode
from examples import llama
from examples.processes import Failed, Process, Processes
from examples.report import Report

MODEL = "small"
NAMES = ("model-1", "model-2")
CALLS = 24
CONCURRENCY = 8
TOKENS = 12
KILL_AT = 0.3


def is_installed() -> bool:
    """Whether OpenAI's client is installed (`pip install openai`)."""
    return importlib.util.find_spec("openai") is not None


async def run(processes: Processes, client: dict[str, Any], report: Report) -> bool:
    """Send requests while killing one server; return True if none failed."""
    missing = llama.missing()
    servers = [_start_server(processes, f"{name}-server", real=missing is None) for name in NAMES]
    bases = [(await server.wait_ready(120.0))["base"] for server in servers]
    arguments = ("start", "--port", "0", "--seed", client["seeds"][0], "--mesh-key", str(client["key_file"]), "--model")
    nodes = [
        processes.start(name, [*arguments, f"{MODEL}={base}", "--name", name])
        for name, base in zip(NAMES, bases, strict=True)
    ]
    for node_process in nodes:
        await node_process.wait_ready(120.0)
    async with meshnode.Node(meshnode.Config(name="asked", **client | {"http": True})) as node:
        await _wait_offered(node)
        base = f"http://{node.ready['http']}/v1"
        report.models(MODEL, NAMES, base, missing)

        def kill_at_30_percent(done: int) -> None:
            if done >= KILL_AT * CALLS and servers[0].popen.poll() is None:
                servers[0].kill_all()
                report.server_killed(NAMES[0], servers[0].popen.pid, done)

        began = time.monotonic()
        calls, tokens, errors = await _send_requests(base, node.model_key or "", kill_at_30_percent)
        report.calls(calls, tokens, time.monotonic() - began, errors)
    return not errors


async def _send_requests(base: str, key: str, answered: Callable[[int], None]) -> tuple[Counter[str], int, list[str]]:
    """Send CALLS requests concurrently; return the calls per node, the token count and any errors."""
    openai = await asyncio.to_thread(importlib.import_module, "openai")  # slow import; don't block the loop
    client = openai.AsyncOpenAI(base_url=base, api_key=key, max_retries=0)
    free = asyncio.Semaphore(CONCURRENCY)
    calls: Counter[str] = Counter()
    tokens, errors = 0, []

    async def ask(number: int) -> None:
        nonlocal tokens
        question = [{"role": "user", "content": f"Write one sentence about the number {number}."}]
        async with free:
            try:
                reply = await client.chat.completions.with_raw_response.create(
                    model=MODEL, messages=question, max_tokens=TOKENS
                )
            except openai.OpenAIError as error:
                errors.append(str(error))
                return
        calls[reply.headers["x-meshnode-endpoint"].partition("/")[0]] += 1
        tokens += reply.parse().usage.completion_tokens
        answered(calls.total())

    async with client:
        await asyncio.gather(*map(ask, range(CALLS)))
    return calls, tokens, errors


def _start_server(processes: Processes, name: str, *, real: bool) -> Process:
    if real:
        return processes.start(name, [], module="examples.llama")
    return processes.start(name, ["lm", "serve", "--latency", "0.2", "--model", MODEL])


async def _wait_offered(node: meshnode.Node) -> None:
    deadline = time.monotonic() + 120.0
    while (offers := sum(offer.model == MODEL for _, offer in node.models.offers())) < len(NAMES):
        if time.monotonic() > deadline:
            raise Failed(f"after 120 s {offers} of {len(NAMES)} nodes offer their model")
        await asyncio.sleep(0.05)
