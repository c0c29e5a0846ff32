"""Counts cached prompt tokens on two real llama.cpp servers, through two nodes and with plain round robin.

`python -m benchmarks.models.llama_cache`; needs `make llm`. Each server has four slots, which are its only prompt
cache, and there are six candidates with a different instruction each. The counts come from the servers' responses.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random

import httpx

from benchmarks.models.prefix_cache import Messages, few_shot_prompt
from benchmarks.models.systems import KEY, MODEL, PATH, System, free_port, running, start_node, until
from examples import llama

CANDIDATES, QUESTIONS, IN_FLIGHT = 6, 10, 2
_WORDS = ("red", "small", "river", "stone", "walks", "under", "bright", "house", "seven", "quiet", "bird", "finds")


def start_server(stack: ExitStack, where: Path) -> str:
    program = shutil.which("llama-server") or str(Path(sys.executable).with_name("llama-server"))
    port = free_port()
    command = [program, "--model", str(llama.fetch()), "--host", "127.0.0.1", "--port", str(port), "--threads", "1"]
    command += ["--parallel", "4", "--ctx-size", "4096", "--cache-ram", "0", "--slot-prompt-similarity", "0.5"]
    pid = stack.enter_context(running(*command, where=where))
    until(System("llama.cpp", f"127.0.0.1:{port}", [pid]).responds, where)
    return f"127.0.0.1:{port}"


def requests_of(rng: Random) -> list[Messages]:
    instructions = [" ".join(rng.choices(_WORDS, k=200)) for _ in range(CANDIDATES)]
    requests = [few_shot_prompt(one, [], f"What is {n} + 1?") for one in instructions for n in range(QUESTIONS)]
    return rng.sample(requests, len(requests))


async def measure(title: str, addresses: list[str], requests: list[Messages]) -> None:
    """Send the requests to the addresses in turn."""
    remaining, prompt, cached, started = enumerate(requests), [], [], time.monotonic()

    async def send(client: httpx.AsyncClient) -> None:
        for number, messages in remaining:
            url = f"http://{addresses[number % len(addresses)]}{PATH}"
            response = await client.post(url, json={"model": MODEL, "messages": messages, "max_tokens": 1})
            usage = response.raise_for_status().json()["usage"]
            prompt.append(usage["prompt_tokens"])
            cached.append(usage["prompt_tokens_details"]["cached_tokens"])

    async with httpx.AsyncClient(headers={"authorization": f"Bearer {KEY}"}, timeout=120, trust_env=False) as client:
        await asyncio.gather(*(send(client) for _ in range(IN_FLIGHT)))
    counts = f"{sum(cached):,} of {sum(prompt):,} prompt tokens cached ({sum(cached) / sum(prompt):.0%})"
    print(f"{title:<26}{counts}, {time.monotonic() - started:.1f} s", flush=True)


def main() -> None:
    if why := llama.missing():
        print(f"skipped: {why}")
        return
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        where = Path(folder)
        servers = [start_server(stack, where) for _ in range(2)]
        start = partial(start_node, stack, where)
        first = start("first", [f"--model={MODEL}=http://{servers[0]}/v1"])
        second = start("second", [f"--model={MODEL}=http://{servers[1]}/v1", f"--seed={first.gossip}"])
        arms = {"round robin": servers, "meshnode, at both nodes": [first.address, second.address]}
        for seed, (title, addresses) in enumerate(arms.items()):  # new instructions, so that nothing is cached yet
            asyncio.run(measure(title, addresses, requests_of(Random(seed))))


if __name__ == "__main__":
    main()
