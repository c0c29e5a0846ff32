"""Under an ample budget, a client and its vendor see exactly what they see without one.

A budget is ample if the worst cases of all concurrent requests add up to less than half of it. The cells share their
client processes. Each has its own vendor address, so that it starts with nothing learned from earlier responses.
"""

import json
import math
import os
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import cache
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from benchmarks.budgets.vendor import Vendor
from meshnode import Config, Node
from tests.support.waiting import PROCESSES_S, until

HELD_BACK_S = 30.0  # reached on failure only: what has not arrived by then is waiting for the vendor to finish
ALREADY_FAILED_S = 1.0  # replaces it once a request has been changed


class Model(NamedTuple):
    """limit: the output limit that requests ask for. budgets_usd: by the number of threads."""

    name: str
    provider: str
    context_tokens: int
    limit: int
    budgets_usd: dict[int, int]


# In this order, a request costs at most 0.50, 0.17, 0.97 and 0.66 USD, with or without its limit.
MODELS = {
    "chat": Model("gpt-4", "openai", 8192, 8000, {1: 10, 8: 20, 32: 50}),
    "responses": Model("gpt-4o", "openai", 128_000, 16_384, {1: 10, 8: 10, 32: 20}),
    "messages": Model("claude-sonnet-4-5", "anthropic", 200_000, 64_000, {1: 10, 8: 20, 32: 70}),
    "gemini": Model("gemini-2.5-pro", "gemini", 1_048_576, 65_536, {1: 10, 8: 20, 32: 50}),
}


class Cell(NamedTuple):
    api: str
    threads: int
    is_stream: bool
    has_limit: bool
    has_tools: bool

    def __str__(self):
        delivery = "streamed" if self.is_stream else "whole"
        limit = "limited" if self.has_limit else "open"
        return f"{self.api}-x{self.threads}-{delivery}-{limit}-{'tool' if self.has_tools else 'text'}"

    @property
    def model(self):
        return MODELS[self.api]

    @property
    def limit(self):
        return self.model.limit if self.has_limit else None

    @property
    def budget_usd(self):
        return self.model.budgets_usd[self.threads]


REPRESENTATIVES = ("messages-x8-streamed-limited-text", "chat-x8-whole-open-tool", "gemini-x8-streamed-limited-tool")
CELLS = [
    pytest.param(cell, id=str(cell), marks=() if str(cell) in REPRESENTATIVES else pytest.mark.slow)
    for cell in map(Cell._make, product(MODELS, (1, 8, 32), (False, True), (False, True), (False, True)))
    if cell.has_limit or cell.api != "messages"  # Anthropic requires a limit
]


class Client:
    """A running `sdk_client.py`."""

    def __init__(self, process):
        self._process = process
        self._reports = {"first piece": {}, "answer": {}, "error": {}}

    def read_reports(self):
        for line in self._process.stdout:
            kind, prompt, value = json.loads(line)
            self._reports[kind][prompt] = value

    def clear(self):
        self._reports = {kind: {} for kind in self._reports}

    def send(self, **batch):
        print(json.dumps(batch), file=self._process.stdin, flush=True)

    def reported(self, kind):
        """Return the reports of one kind, by prompt."""
        assert self._process.poll() is None, "the client has exited"
        return self._reports[kind]

    @property
    def finished(self):
        return len(self.reported("answer")) + len(self.reported("error"))


@contextmanager
def running_client(folder, budget_usd):
    command = [sys.executable, str(Path(__file__).with_name("sdk_client.py"))]
    if budget_usd is not None:
        command = [sys.executable, "-m", "meshnode", "exec", "--no-mesh", f"--budget-usd={budget_usd}", "--", *command]
    env = {"PATH": os.environ["PATH"], "HOME": str(folder), "LANG": "C.UTF-8"}
    with subprocess.Popen(
        command, cwd=folder, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        client = Client(process)
        reader = threading.Thread(target=client.read_reports, daemon=True)
        reader.start()
        try:
            yield client
        finally:
            process.stdin.close()
            reader.join(HELD_BACK_S)
            process.kill()


@pytest.fixture(scope="module")
def clients(tmp_path_factory):
    """Return the client that runs under `exec` with a given budget, or by default the one that runs alone."""
    with ExitStack() as stack:

        @cache
        def client(budget_usd=None):
            return stack.enter_context(running_client(tmp_path_factory.mktemp("client"), budget_usd))

        yield client


@pytest.fixture
async def vendor():
    async with Vendor(first_token_s=0, tokens_per_s=math.inf, hides_cut_tool_calls=True) as one:
        yield one


async def observe(cell, vendor, client, **route):
    """Send a cell's requests and then one that is rejected, and return all that the client and the vendor have seen.

    route: the `url`, `key` and `api` to use instead of the vendor's. The vendor finishes no response until all requests
    have arrived and all streams have begun.
    """
    batch = {
        **cell._asdict(),
        "model": cell.model.name,
        "limit": cell.limit,
        "url": vendor.url,
        "key": "made-up",
        **route,
    }
    client.clear()
    vendor.reset()
    vendor.context_tokens = cell.model.context_tokens
    vendor.may_finish.clear()
    client.send(**batch, prompts=[f"{cell}: answer in {60 + thread} tokens." for thread in range(cell.threads)])
    await until(lambda: vendor.requests or client.finished, "the first request", PROCESSES_S)
    began_s = time.monotonic()

    def has_settled():
        started = len(client.reported("first piece")) if cell.is_stream else vendor.in_flight
        is_changed = any(request.limit != cell.limit for request in vendor.requests)
        is_overdue = time.monotonic() - began_s > (ALREADY_FAILED_S if is_changed else HELD_BACK_S)
        return started + client.finished >= cell.threads or is_overdue

    await until(has_settled)
    before_finish = {"concurrent requests": vendor.in_flight, "live streams": len(client.reported("first piece"))}
    vendor.may_finish.set()
    await until(lambda: client.finished == cell.threads, "all responses")
    vendor.context_tokens = 1
    client.send(**batch, prompts=[f"{cell}: this exceeds the context window."])
    await until(lambda: client.finished > cell.threads, "the rejection")
    return before_finish | {
        "answers": client.reported("answer"),
        "errors": client.reported("error"),
        "bill": vendor.usd,
        "rate limit tokens": vendor.rate_tokens,
        "output limits": Counter(request.limit for request in vendor.requests),
        "request bodies": sorted(json.dumps(request.body, sort_keys=True) for request in vendor.requests),
    }


def assert_same(cell, alone, budgeted):
    assert ["maximum context length" in error for error in alone["errors"].values()] == [True], alone["errors"]
    assert alone["concurrent requests"] == len(alone["answers"]) == cell.threads
    assert alone["live streams"] == cell.threads * cell.is_stream
    assert budgeted == alone, (
        f"the budget changed: {', '.join(name for name in alone if budgeted[name] != alone[name])}"
    )


async def observe_gateway(cell, vendor, client, budget_usd):
    provider = cell.model.provider
    base = f"{vendor.url}/{'v1beta' if provider == 'gemini' else 'v1'}"
    models = {cell.model.name: {"api": provider, "base": base, "budget_usd": budget_usd}}
    async with Node(Config(port=0, workers=0, models=models)) as node:
        api = "chat" if cell.api == "gemini" else cell.api
        seen = await observe(cell, vendor, client, url=f"http://{node.ready['http']}", key=node.model_key, api=api)
        assert bool(node.models.limits.ledger.budget(f"model {cell.model.name}")) == bool(budget_usd)
    if api != cell.api:  # a translated response gets new ids and the current time
        generated = re.compile(r'"(id|created)": [^,}]+')
        seen["answers"] = {prompt: generated.sub("", json.dumps(events)) for prompt, events in seen["answers"].items()}
    return seen


@pytest.mark.matrix
@pytest.mark.parametrize("cell", CELLS)
async def test_the_budget_of_exec_changes_nothing(cell, vendor, clients):
    alone = await observe(cell, vendor, clients())
    assert_same(cell, alone, await observe(cell, vendor, clients(cell.budget_usd)))


@pytest.mark.matrix
@pytest.mark.parametrize("cell", CELLS)
async def test_the_budget_of_a_gateway_model_changes_nothing(cell, vendor, clients):
    if cell.api == "gemini":  # a node serves Gemini only in translation, so its client cannot run alone
        alone = await observe_gateway(cell, vendor, clients(), None)
    else:
        alone = await observe(cell, vendor, clients())
    assert_same(cell, alone, await observe_gateway(cell, vendor, clients(), cell.budget_usd))
