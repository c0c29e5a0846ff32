"""The total time of 32 concurrent streams from Ollama, directly and through a node's gateway.

    python -m benchmarks.models.ollama_streams [ROUNDS]

Both arms send the same requests at temperature 0, in alternating order and without the mesh's cache. The node has
default settings. Needs `make llm`; a round takes about 40 s.
"""

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path
from statistics import median

import httpx

from examples import llama, ollama
from examples.demo import isolated
from examples.processes import Processes

STREAMS = 32
TOKENS = 24
KEY = "made-up-for-the-benchmark-0123456789"


async def burst(base: str, streams: int = STREAMS) -> tuple[float, int]:
    """Return the seconds until all streams have ended, and how many failed."""
    headers = {"authorization": f"Bearer {KEY}", "cache-control": "no-cache"}
    async with httpx.AsyncClient(base_url=base, headers=headers, timeout=600, trust_env=False) as client:

        async def is_complete(number: int) -> bool:
            messages = [{"role": "user", "content": f"Write a long story about {number} sailors."}]
            body = {"model": ollama.NAME, "messages": messages, "max_tokens": TOKENS, "temperature": 0, "stream": True}
            response = await client.post("chat/completions", json=body)
            return response.status_code == 200 and response.text.rstrip().endswith("[DONE]")

        began = time.monotonic()
        results = await asyncio.gather(*map(is_complete, range(streams)))
        return time.monotonic() - began, results.count(False)


async def compare(directory: Path, rounds: int) -> int:
    """Print each round and the median ratio. Return 1 if a stream has failed."""
    (key := directory / "key").touch(0o600)
    key.write_text(KEY)
    with ollama.running(directory, llama.free_port()) as direct, Processes(directory) as processes:
        flags = ["--port", "0", "--model", f"{ollama.NAME}={direct}", "--model-key-file", str(key)]
        gateway = f"http://{(await processes.start('node', ['start', *flags]).wait_ready(120.0))['http']}/v1"
        await burst(gateway, 2)  # loads the model
        ratios, failed = [], 0
        for number in range(rounds):
            found = {base: await burst(base) for base in (direct, gateway)[:: -1 if number % 2 else 1]}
            ratios.append(found[gateway][0] / found[direct][0])
            failed += found[gateway][1] + found[direct][1]
            print(f"round {number + 1}: direct {found[direct][0]:.1f} s, through the mesh {found[gateway][0]:.1f} s")
    print(f"{STREAMS} streams: {median(ratios):.3f} times the direct time (median); {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    if reason := ollama.missing():
        sys.exit(reason)
    sys.exit(isolated(lambda directory, _: asyncio.run(compare(directory, int(sys.argv[1]) if sys.argv[1:] else 3))))
