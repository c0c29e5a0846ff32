"""An outbound-only worker beside a directly connected one, in the same mesh: `python -m benchmarks.relay [ROUNDS]`.

Each worker is a process with its own programs and its own name for the same model server. A third process is the relay.
This process holds two clients, one of them outbound-only. The mesh has a key. The routes alternate, and results are
medians over the rounds.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import sys
import time
from contextlib import AsyncExitStack, aclosing
from typing import Any

import meshnode
from benchmarks.evaluation_node import SLOTS, waiting
from benchmarks.measure import process
from benchmarks.transports import environment, node_settings
from meshnode.core.runtime.event_loop import run

#: Examples per evaluation, by the milliseconds that the program waits for its model.
EXAMPLES = {50: 20 * SLOTS, 5: 1000}
STREAMS = 15
#: The client and the worker of each route.
ROUTES = {
    "direct": ("direct", "direct"),
    "outbound-only worker": ("direct", "outbound"),
    "both outbound-only": ("outbound", "outbound"),
}
_KIND = "BENCHMARK_WORKER"

app = meshnode.App()
for _latency_ms in EXAMPLES:
    app.program(f"{os.environ.get(_KIND)}-{_latency_ms}")(waiting(_latency_ms))


def node(**settings: Any) -> meshnode.Node:
    return meshnode.Node(meshnode.Config(port=0, http=False, log_level="error", **node_settings(), **settings))


async def serve(seed: str = "", model_server: str = "") -> None:
    """Run the relay or, with a seed, a worker."""
    kind = os.environ.get(_KIND, "")
    worker = {
        "seeds": [seed],
        "outbound_only": kind == "outbound",
        "app": "benchmarks.relay:app",
        "worker_threads": SLOTS,
        "model_urls": {kind: f"http://{model_server}/v1"},
    }
    async with node(**worker) if seed else node(workers=0) as running:
        print(running.ready["gossip"], flush=True)
        await asyncio.Event().wait()


async def examples_per_s(client: meshnode.Node, worker: str, latency_ms: int) -> float:
    examples = [{"question": number, "answer": "a"} for number in range(EXAMPLES[latency_ms])]
    began = time.perf_counter()
    result = await client.evaluate(f"{worker}-{latency_ms}", examples, distributed=True, keep=False)
    assert result.score == 100, result
    return len(examples) / (time.perf_counter() - began)


async def first_token_ms(client: meshnode.Node, model: str) -> float:
    samples = []
    for number in range(STREAMS):
        began = time.perf_counter()
        async with aclosing(client.models.stream(model, f"question {number}", max_tokens=2)) as tokens:
            await anext(tokens)
            samples.append(time.perf_counter() - began)
            async for _ in tokens:
                pass
    return 1000 * statistics.median(samples)


async def measure(seed: str, rounds: int) -> None:
    results: dict[str, list[list[float]]] = {route: [] for route in ROUTES}
    async with AsyncExitStack() as stack:
        clients = {
            kind: await stack.enter_async_context(node(role="client", seeds=[seed], outbound_only=kind == "outbound"))
            for kind in ("direct", "outbound")
        }
        for _ in range(rounds + 1):  # the first round warms up
            for route, (client, worker) in ROUTES.items():
                rates = [await examples_per_s(clients[client], worker, latency_ms) for latency_ms in EXAMPLES]
                results[route].append([*rates, await first_token_ms(clients[client], worker)])
    medians = {
        route: [statistics.median(one) for one in zip(*runs[1:], strict=True)] for route, runs in results.items()
    }
    *direct_rates, direct_ms = medians["direct"]
    print("| route |", *(f"examples/s, {latency_ms} ms each |" for latency_ms in EXAMPLES), "first token |")
    for route, (*rates, ms) in medians.items():
        shares = (f"{rate:,.0f} ({rate / base:.0%}) |" for rate, base in zip(rates, direct_rates, strict=True))
        print(f"| {route} |", *shares, f"{ms:.2f} ms ({ms - direct_ms:+.2f}) |")


def main(rounds: int) -> None:
    serving = ("benchmarks.relay", "serve")
    with (
        environment("zeromq") as env,
        process("benchmarks.models.stub") as model_server,
        process(*serving, env=env) as seed,
        process(*serving, seed, model_server, env={**env, _KIND: "direct"}),
        process(*serving, seed, model_server, env={**env, _KIND: "outbound"}),
    ):
        os.environ.update(env)
        run(measure(seed, rounds))


if __name__ == "__main__":
    if sys.argv[1:2] == ["serve"]:
        run(serve(*sys.argv[2:]))
    else:
        main(int(sys.argv[1]) if sys.argv[1:] else 5)
