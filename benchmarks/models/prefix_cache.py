"""A simulated model server with a prefix cache, and workloads for it. Works on a real or a virtual clock.

The server runs 16 requests at once and queues the rest. It prefills one prompt at a time, at 15,000 tokens a second,
skipping the prefix that is in its LRU cache. Decoding then takes 0.4 to 1.2 s. One cache holds six prompts' prefixes.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from itertools import accumulate
from random import Random
from typing import TypeAlias

Messages: TypeAlias = list[dict[str, str]]

SLOTS = 16
CACHE_TOKENS = 20_000
PREFILL_TOKENS_PER_S = 15_000
PAGE_TOKENS = 64
CHARS_PER_TOKEN = 4
IN_FLIGHT = 64
REQUESTS = 320


class CachingServer:
    """slowdown: multiplies all its times."""

    def __init__(self, slowdown: float = 1.0) -> None:
        self._slowdown = slowdown
        self._slots = asyncio.Semaphore(SLOTS)
        self._cache: OrderedDict[int, None] = OrderedDict()
        self._prefill_ends = 0.0
        self.prompts: list[Messages] = []
        self.pages = self.cached_pages = 0
        self.first_arrival, self.last_response = math.inf, -math.inf

    async def complete(self, messages: Messages) -> None:
        """Return when the response would be complete."""
        clock = asyncio.get_running_loop().time
        self.first_arrival = min(self.first_arrival, clock())
        self.prompts.append(messages)
        async with self._slots:
            prefill_s = self._load(messages) * PAGE_TOKENS / PREFILL_TOKENS_PER_S
            self._prefill_ends = max(self._prefill_ends, clock()) + prefill_s * self._slowdown
            decode_s = Random(messages[-1]["content"]).uniform(0.4, 1.2)
            await asyncio.sleep(self._prefill_ends - clock() + decode_s * self._slowdown)
        self.last_response = clock()

    def _load(self, messages: Messages) -> int:
        """Put a prompt into the cache, and return the number of pages that it lacked."""
        text, size = "\n".join(message["content"] for message in messages), PAGE_TOKENS * CHARS_PER_TOKEN
        parts = (hash(text[start : start + size]) for start in range(0, len(text), size))
        pages = list(accumulate(parts, lambda before, part: hash((before, part))))
        cached = sum(page in self._cache for page in pages)  # a page is never evicted before the pages after it
        for page in pages[::-1]:
            self._cache[page] = self._cache.pop(page, None)
        for _ in range(len(self._cache) - CACHE_TOKENS // PAGE_TOKENS):
            self._cache.popitem(last=False)
        self.pages += len(pages)
        self.cached_pages += cached
        return len(pages) - cached


def duration_s(servers: Sequence[CachingServer]) -> float:
    """Return the time from the first request to the last response."""
    return max(server.last_response for server in servers) - min(server.first_arrival for server in servers)


def hit_rate(servers: Sequence[CachingServer]) -> float:
    """Return the fraction of prompt tokens that were found in a cache."""
    return sum(server.cached_pages for server in servers) / sum(server.pages for server in servers)


def text(rng: Random, tokens: int) -> str:
    """Return filler of about this many tokens."""
    return rng.randbytes(tokens * CHARS_PER_TOKEN // 2).hex()


def few_shot_prompt(instruction: str, demos: Sequence[dict[str, str]], question: str) -> Messages:
    """Lay out a prompt as DSPy does: the instruction, each demo as two turns, then the question."""
    turns = [turn for demo in demos for turn in (("user", demo["question"]), ("assistant", demo["answer"]))]
    return [
        {"role": role, "content": content} for role, content in (("system", instruction), *turns, ("user", question))
    ]


def demo_pool(rng: Random) -> list[dict[str, str]]:
    """Return labeled examples; eight of them make a prefix of 2,800 tokens."""
    return [{"question": text(rng, 250), "answer": text(rng, 100)} for _ in range(100)]


def few_shot_requests(rng: Random, candidates: int) -> list[Messages]:
    """Return the shuffled requests of candidates that have different demos."""
    instruction, pool = text(rng, 200), demo_pool(rng)
    return _on_same_questions(rng, [(instruction, rng.sample(pool, 8)) for _ in range(candidates)])


def instruction_requests(rng: Random, candidates: int) -> list[Messages]:
    """Return the shuffled requests of candidates that have a common preamble and different long instructions."""
    preamble = text(rng, 200)
    return _on_same_questions(rng, [(preamble + text(rng, 2800), []) for _ in range(candidates)])


def _on_same_questions(rng: Random, candidates: list[tuple[str, list[dict[str, str]]]]) -> list[Messages]:
    questions = [text(rng, 60) for _ in range(REQUESTS // len(candidates))]
    requests = [few_shot_prompt(*candidate, question) for candidate in candidates for question in questions]
    rng.shuffle(requests)
    return requests


async def send_all(requests: Sequence[Messages], send: Callable[[int, Messages], Awaitable[object]]) -> None:
    """Send the requests in order from IN_FLIGHT clients, which start 5 ms apart. `send` gets the client's number."""
    remaining = iter(requests)

    async def client(number: int) -> None:
        await asyncio.sleep(0.005 * number)
        for messages in remaining:
            await send(number, messages)

    await asyncio.gather(*map(client, range(IN_FLIGHT)))
