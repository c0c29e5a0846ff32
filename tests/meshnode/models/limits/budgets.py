"""Sets a budget, and has the `vendor` fixture for responses of any length."""

import asyncio

import pytest

from consensus.machines.ledger import NANO, Rules
from tests.meshnode.models.stub import Stub, chunk, completion, events, whole
from tests.support.waiting import until

LONGEST, PROMPT_TOKENS = 64_000, 10
INPUT_USD, OUTPUT_USD = 3e-6, 15e-6
PATIENT = "lan"  # with "local", busy nodes that share one event loop can seem dead, and requests are sent again


def limit_of(body):
    return body.get("max_tokens") or body.get("max_completion_tokens")


class Vendor:
    """Answers with as many tokens as a prompt names, up to the request's limit. It responds only while `is_open`."""

    def __init__(self):
        self.usd = 0.0
        self.cut = 0
        self.refusal_status = 400
        self.refuses = lambda limit: False
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.stub = Stub(self._respond, keeps_alive=False)

    @property
    def models(self):
        return {"gpt": {"base": self.stub.base, "price_input": 3, "price_output": 15, "parallel": 200}}

    @property
    def limits(self):
        return [limit_of(one.json) for one in self.stub.asked]

    async def _respond(self, request, write):
        body = request.json
        limit = limit_of(body)
        if self.refuses(limit):
            return await whole(self.refusal_status, {"error": {"message": "this is not acceptable"}})(request, write)
        needed = int(body["messages"][0]["content"].split()[0])
        tokens = min(needed, limit or needed)
        self.usd += PROMPT_TOKENS * INPUT_USD + tokens * OUTPUT_USD
        self.cut += tokens < needed
        await self.is_open.wait()
        text, usage = f"has {tokens} tokens", {"prompt_tokens": PROMPT_TOKENS, "completion_tokens": tokens}
        end = {"index": 0, "finish_reason": "stop" if tokens == needed else "length"}
        if body.get("stream"):
            last = chunk(choices=[{**end, "delta": {}}], usage=usage)
            return await events(chunk(text), last, "[DONE]")(request, write)
        return await completion("", choices=[{**end, "message": {"role": "assistant", "content": text}}], usage=usage)(
            request, write
        )


@pytest.fixture
async def vendor():
    one = Vendor()
    async with one.stub:
        yield one


async def set_budget(nodes, usd, account="model gpt"):
    await nodes[0].models.limits.set(account, Rules(money=int(usd * NANO)))
    await until(
        lambda: all((node.models.limits.ledger.rules(account) or Rules()).money == int(usd * NANO) for node in nodes)
    )
