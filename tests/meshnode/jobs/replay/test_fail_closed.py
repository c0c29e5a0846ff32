"""A budget stops what it cannot price, and replay gives no response of which it is unsure."""

import asyncio
import time
import uuid

import httpx
import pytest

from meshnode.errors import BudgetUsedUp
from meshnode.evaluation.spending import spent_on
from meshnode.models.limits.run_budget import commit_budget
from tests.meshnode.jobs.replay.conftest import RUN, Job, chat
from tests.meshnode.jobs.replay.pending_requests import stop
from tests.meshnode.jobs.replay.vendors import post
from tests.meshnode.models.stub import Stub, completion, whole
from tests.support.ports import free_base

POST = """
import json, sys, urllib.request
def post(url, **body):
    headers = {"content-type": "application/json"}
    return urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)).read()
base = sys.argv[1]
"""
CHAT = "post(base + '/chat/completions', model='local', messages=[])"


@pytest.mark.sweep
@pytest.mark.parametrize(
    "code",
    [
        f"{CHAT}; post(base + '/novel')",
        "post(base + '/novel', model='gpt-4o')",
        "import httpx; httpx.post(base + '/novel/audio/transcriptions', files={'file': b'a'})",
        f"{CHAT}; import requests; requests.post(base + '/novel', data={{'a': 1}})",
    ],
)
async def test_an_unknown_post_to_a_model_server_pauses_before_it_is_sent(job: Job, code: str) -> None:
    await commit_budget(job.node.mesh, RUN, 1, 0)
    async with Stub(completion("a")) as server:
        async with job.attempt() as gateway:
            process = await job.python(gateway, POST + code, server.base)
            reason = str(await gateway.interrupted())
            process.kill()
            await process.communicate()
        assert not any("novel" in one.path for one in server.asked)
        job.options = {"direct": [reason.rpartition("--direct ")[2]]}
        _, gateway = await job.output(POST + code, server.base)
        assert ("novel" in server.asked[-1].path, gateway.report.replayed) == (True, CHAT in code)


async def test_free_routes_other_services_and_jobs_without_a_budget_pass(job: Job) -> None:
    async with Stub(completion("a")) as server:
        await job.output(f"{POST}post(base + '/novel', model='gpt-4o')", server.base)
        await commit_budget(job.node.mesh, RUN, 1, 0)
        free = "post(base + '/moderations'), post(base + '/messages/count_tokens'), post(base[:-2] + 'search')"
        await job.output(f"{POST}post(base + '/cars', model='Golf'), {CHAT}, {free}", server.base)
        assert len(server.asked) == 6


async def test_rejected_requests_count_as_failed(job: Job) -> None:
    async with job.attempt() as gateway, httpx.AsyncClient(base_url=gateway.environment["OPENAI_BASE_URL"]) as client:
        await client.get("models/absent")
        await client.post("images/generations", json={})
        await client.post("chat/completions", json={})
    assert (gateway.counts.failed, "images/generations" in gateway.counts.first_error) == (2, True)


@pytest.mark.parametrize("is_finished", [True, False])
async def test_background_responses_hold_the_budget_until_their_usage_is_known(job: Job, is_finished: bool) -> None:
    async def vendor(request, write):
        done = {"status": "completed", "usage": {"input_tokens": 0, "output_tokens": 75_000}}
        state = done if request.path == "/v1/responses/r" and is_finished else {"status": "queued"}
        await whole(200, {"id": "r", "output": [], **state})(request, write)

    await commit_budget(job.node.mesh, RUN, 1, 0)
    body = {"model": "gpt-5", "input": "hi", "background": True}
    async with Stub(vendor) as server, job.attempt() as gateway:
        await post(gateway, f"{server.base}/responses", body)
        if is_finished:
            second = asyncio.create_task(post(gateway, f"{server.base}/responses", body))
            assert isinstance(await gateway.interrupted(), BudgetUsedUp)
            await stop(second)
    spent = await spent_on(job.node.mesh, RUN)
    assert (spent.calls, spent.usd, spent.unconfirmed_usd > 0) == (
        1,
        pytest.approx(0.75 * is_finished),
        not is_finished,
    )


async def test_a_server_that_the_job_starts_is_not_replayed(job: Job) -> None:
    app = """
import http.server, threading
class App(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(200), self.end_headers()
        self.wfile.write(json.dumps({"choices": [{"message": {"content": sys.argv[3]}}]}).encode())
threading.Thread(target=http.server.HTTPServer(("127.0.0.1", int(sys.argv[2])), App).serve_forever, daemon=True).start()
"""
    port = str(free_base())  # an ephemeral one could be taken before the script binds it
    for version in ("broken", "fixed"):
        assert (
            version in (await job.output(f"{POST}{app}print({CHAT})", f"http://127.0.0.1:{port}/v1", port, version))[0]
        )


async def test_a_changed_secret_does_not_rewrite_an_answer(job: Job) -> None:
    job.server.answer_by(completion("French"))
    for secrets, paid in (({"KEEP": "French"}, 1), ({"KEEP": "French"}, 1), ({"KEEP": "German"}, 2), ({}, 2)):
        async with job.attempt(**secrets) as gateway:
            assert ("French" in (await chat(gateway)).text, len(job.server.asked)) == (True, paid)


@pytest.mark.parametrize(("text", "count", "replayed"), [("id {}", 1, 1), ("id {}", 2, 0), ("s3://b/{}.png", 1, 0)])
async def test_a_code_that_may_stand_for_data_is_not_masked(job: Job, text: str, count: int, replayed: int) -> None:
    for _ in range(2):
        async with job.attempt() as gateway:
            for code in (str(uuid.uuid4()) for _ in range(count)):
                gateway._journal.notes.own_values.add_code(code)
                await chat(gateway, text.format(code))
    assert gateway.report.replayed == replayed


@pytest.mark.parametrize(("age_s", "fields", "replayed"), [(0, {}, 0), (600, {}, 1), (0, {"seed": 1}, 1)])
async def test_only_samples_from_before_a_checkpoint_are_drawn_again(job: Job, age_s, fields, replayed) -> None:
    for _ in range(2):
        async with job.attempt() as gateway:
            await chat(gateway, **fields)
        job.options = {"checkpoint_at": time.time() - age_s}
    assert gateway.report.replayed == replayed
