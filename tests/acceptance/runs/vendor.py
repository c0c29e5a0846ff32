"""A mock model vendor. Its bill is the truth about money."""

import asyncio
import math
import time
from collections import Counter
from dataclasses import dataclass

from meshnode.core.runtime.loop_thread import LoopThread
from meshnode.jobs.replay.probes import PROMPT
from tests.meshnode.models.stub import Stub, completion, whole

TOKENS = 2  # of a whole response, which costs a cent
POLL_S = 0.05


@dataclass
class Charge:
    """A billed request. The times are monotonic; `responded_at` stays infinite if the caller hung up."""

    payer: str
    prompt: str
    cents: float
    at: float
    responded_at: float = math.inf
    source: str = ""  # the sender's IP address
    ended_at: float = math.inf  # with its response, or when the caller hung up


class Vendor:
    """Bills each request on arrival, unless it rejects it. Without demos, every fourth answer is wrong.

    hold_after: for each payer, how many requests get a response. Later ones wait until the entry is removed.
    error: an HTTP status with which to reject all requests. flagged: the payers of which it rejects every third prompt.
    """

    def __init__(self, latency_s=0.0, host="127.0.0.1"):
        self.bill = []
        self.counts = Counter()
        self.hold_after = {}
        self.error = None
        self.flagged = set()
        self._latency_s = latency_s
        self._stub = Stub(self._respond, host=host)

    def __enter__(self):
        self._loop = LoopThread("vendor", subject="the vendor", reopen="start it")
        self._loop.run(self._stub.__aenter__())
        self.url = self._stub.base
        self.models = {"gpt": {"base": self.url, "price_input": 0, "price_output": 5000, "parallel": 500}}
        return self

    def __exit__(self, *_):
        self._loop.close(self._stub.die())

    def is_holding(self, payer):
        return self.counts[payer] > self.hold_after[payer]

    async def _respond(self, request, write):
        if self.error:
            return await whole(self.error, {"error": {"message": "try again later"}})(request, write)
        body = request.json
        prompt, tokens = body["messages"][-1]["content"], min(TOKENS, body.get("max_tokens") or TOKENS)
        if prompt == PROMPT:  # a job's probe names no payer, so it is free
            return await completion("OK", usage={"prompt_tokens": 9, "completion_tokens": 0})(request, write)
        question, _, demos = prompt.partition("|")
        payer, number = question.split()
        if payer in self.flagged and int(number) % 3 == 2:
            return await whole(400, {"error": {"message": "flagged"}})(request, write)
        self.bill.append(charge := Charge(payer, prompt, tokens / TOKENS, time.monotonic(), source=request.source))
        asyncio.current_task().add_done_callback(lambda _: setattr(charge, "ended_at", time.monotonic()))
        self.counts[payer] = position = self.counts[payer] + 1
        await asyncio.sleep(self._latency_s)
        while position > self.hold_after.get(payer, position):  # noqa: ASYNC110 - another thread changes it
            await asyncio.sleep(POLL_S)
        answer = f"a{number}" if demos or int(number) % 4 else "wrong"
        message = {"role": "assistant", "content": answer[: None if tokens == TOKENS else 1]}
        choice = {"index": 0, "finish_reason": "stop" if tokens == TOKENS else "length", "message": message}
        await completion("", choices=[choice], usage={"prompt_tokens": 9, "completion_tokens": tokens})(request, write)
        charge.responded_at = time.monotonic()
        return None
