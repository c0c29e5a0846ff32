"""A stream that its client closes ends at the vendor too, unless the command has failed and may need it again."""

import httpx
import pytest

from benchmarks.budgets.vendor import Vendor
from meshnode.jobs.replay import flights
from tests.meshnode.jobs.replay.vendors import redirected
from tests.support.waiting import until

TOKENS = 10_000


@pytest.mark.parametrize("command", ["running", "succeeded", "failed"])
async def test_a_closed_stream_is_read_to_its_end_only_for_a_command_that_has_failed(job, monkeypatch, command):
    monkeypatch.setattr(flights, "UNREAD_S", 0.0)
    body = {"model": "gpt-4o", "stream": True, "messages": [{"role": "user", "content": f"{TOKENS} tokens"}]}
    async with Vendor(first_token_s=0, tokens_per_s=20_000) as vendor, job.attempt() as gateway:
        async with httpx.AsyncClient(verify=False, timeout=60, trust_env=False) as client:
            await client.send(redirected(gateway, f"{vendor.url}/v1/chat/completions", body), stream=True)
            gateway.has_succeeded = command == "succeeded"
            if command != "running":
                gateway.stop_spending()
        await until(lambda: not (vendor.in_flight or gateway.has_requests))
    assert (vendor.output_tokens < TOKENS / 2) == (command != "failed")
    assert len(await job.rows()) == (command == "failed")
    assert (gateway.counts.succeeded, gateway.counts.failed) == (1, 0)
