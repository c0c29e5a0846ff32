"""Recording, replay and waiting in the gateway of a job's attempt."""

from __future__ import annotations

import asyncio
from contextlib import closing

import httpx
import pytest
from msgspec.structs import replace
from starlette.responses import Response

from meshnode.core.text.redaction import registered_secrets
from meshnode.errors import BudgetUsedUp, InvalidInput, StorageError, UnknownMethod, Unreachable
from meshnode.evaluation.spending import spent_on
from meshnode.gateway.http import connections
from meshnode.gateway.http.server import HttpServer, listen
from meshnode.jobs.attempt import UserShell
from meshnode.jobs.replay import attempt_gateway, journal
from meshnode.models.limits.run_budget import budget_limit
from meshnode.models.limits.set_limit import commit_limit
from meshnode.storage.copies import Delta, fence_of
from meshnode.storage.runs import REUSED_ROWS
from tests.meshnode.jobs.replay.conftest import RUN, Job, chat, sample
from tests.meshnode.jobs.replay.pending_requests import gated, stop
from tests.meshnode.models.stub import Stub, chunk, completion, events, whole
from tests.support.waiting import until


@pytest.mark.parametrize("stream", [False, True])
async def test_responses_are_readable_rows_and_replay_free_and_in_order(job: Job, stream: bool, monkeypatch) -> None:
    monkeypatch.setattr(journal, "PAGE_ROWS", 1)
    async with job.attempt() as gateway:
        first = [(await chat(gateway, stream=stream)).content for _ in range(3)]
        assert len(await job.rows()) == len(set(first)) == 3
    async with job.attempt() as gateway:
        second = [(await chat(gateway, stream=stream)).content for _ in range(4)]
    assert second[:3] == first
    assert second[3] not in first
    report = gateway.report
    assert (report.recorded, report.replayed, report.requested, report.has_diverged) == (3, 3, 1, False)
    rows = await job.rows()
    assert rows[0].example["messages"] == [{"role": "user", "content": "hi"}]
    assert rows[0].prediction["output"].startswith("sample ")
    spent = await spent_on(job.node.mesh, RUN)
    assert spent.calls == len(job.server.asked) == 4
    assert spent.usd == sum(row.account.uses[0].money for row in rows) / 1e9 > 0


async def test_reused_responses_replay_and_cost_nothing(job: Job) -> None:
    async with job.attempt() as gateway:
        first = await chat(gateway)
    run = (await job.store.read(RUN, "history")).run
    await job.store.write(RUN, fence_of(1), Delta(replace(run, settings={REUSED_ROWS: 1})))
    async with job.attempt() as gateway:
        assert (await chat(gateway)).text == first.text
    assert [(use.priced, use.money) for row in await job.rows() for use in row.account.uses] == [(1, 0)]


async def test_a_key_serves_one_attempt_only(job: Job) -> None:
    async with job.attempt() as first:
        pass
    with pytest.raises(httpx.ConnectError):
        await chat(first)
    async with job.attempt() as second:
        old, new = (one.environment["OPENAI_API_KEY"] for one in (first, second))
        second.environment = {name: value.replace(new, old) for name, value in second.environment.items()}
        assert (await chat(second)).status_code == 401
        second.environment["OPENAI_BASE_URL"] = second.environment["_MESHNODE_MODELS_BASE"]
        assert (await chat(second)).status_code == 401
        second.environment["OPENAI_API_KEY"] = new
        assert (await chat(second)).status_code == 200


async def test_a_key_that_the_script_sets_is_ignored(job: Job) -> None:
    async with job.attempt() as gateway:
        gateway.environment["OPENAI_API_KEY"] = "{your openai key}"
        assert (await chat(gateway)).status_code == 200
    assert "your openai key" not in repr(await job.rows()) + repr(job.server.asked)


async def test_equal_requests_get_their_own_callers_responses(job: Job) -> None:
    async with job.attempt() as gateway:
        first = {caller: (await chat(gateway, caller=caller)).text for caller in "abc"}
    async with job.attempt() as gateway:
        new, *again = await asyncio.gather(*(chat(gateway, caller=caller) for caller in "dcba"))
    assert [one.text for one in again] == [first[caller] for caller in "cba"]
    assert new.text not in first.values()


async def test_a_restructured_script_still_gets_the_recorded_responses(job: Job, monkeypatch) -> None:
    monkeypatch.setattr(attempt_gateway, "CLAIM_S", 0.01)
    async with job.attempt() as gateway:
        first = {(await chat(gateway, caller=caller)).text for caller in "abc"}
    async with job.attempt() as gateway:
        assert {(await chat(gateway, caller=caller)).text for caller in "xyz"} == first


@pytest.mark.parametrize("stream", [False, True])
async def test_requests_that_race_for_a_cache_share_a_response(job: Job, stream: bool) -> None:
    found = []
    for _ in range(2):
        async with job.attempt() as gateway:
            racing = await asyncio.gather(*(chat(gateway, caller="cache None 0", stream=stream) for _ in range(3)))
            late = await chat(gateway, caller="cache None 0", stream=stream)
            other_rollout = await chat(gateway, caller="cache 1 0", stream=stream)
        assert {one.text for one in racing} == {late.text} != {other_rollout.text}
        found.append((late.text, other_rollout.text))
    assert found[0] == found[1]
    assert len(job.server.asked) == gateway.report.replayed == 2


async def test_other_requests_than_before_are_reported_as_divergence(job: Job, monkeypatch) -> None:
    monkeypatch.setattr(attempt_gateway, "DIVERGED_AFTER", 2)
    async with job.attempt() as gateway:
        await chat(gateway, "at 10:00")
    async with job.attempt() as gateway:
        await chat(gateway, "at 10:05")
        assert not gateway.report.has_diverged  # it may have been in flight at the restart
        await chat(gateway, "at 10:06")
        assert gateway.report.has_diverged


@pytest.mark.parametrize(("hits", "has_diverged"), [(1, True), (2, False), (3, True)])
async def test_cache_hits_must_account_for_exactly_the_unused_responses(job: Job, hits, has_diverged) -> None:
    async with job.attempt() as gateway:
        await chat(gateway, "a")
        await chat(gateway, "b")
    async with job.attempt() as gateway:
        gateway.notes.add(b'["cache hit"]\n' * hits)
        await chat(gateway, "c")
    assert gateway.report.has_diverged == has_diverged


async def test_a_retry_after_a_client_timeout_and_the_end_of_the_script_waste_nothing(job: Job) -> None:
    job.server.answer_by(gated(gate := asyncio.Event()))
    async with job.attempt() as gateway:
        for text in ("retried", "abandoned"):
            request = asyncio.create_task(chat(gateway, text))
            await until(lambda text=text: any(text.encode() in one.body for one in job.server.asked))
            await stop(request)
        await until(lambda: not any(flight.clients for flight in gateway._flights))
        retry = asyncio.create_task(chat(gateway, "retried"))
        await until(lambda: any(flight.clients for flight in gateway._flights))
        await stop(retry)
        asyncio.get_running_loop().call_later(0.1, gate.set)
    assert len(await job.rows()) == len(job.server.asked) == 2


async def test_the_budget_interrupts_the_job_and_the_script_sees_no_error(job: Job) -> None:
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 0.1))
    statuses = []

    async def script() -> None:
        while True:
            statuses.append((await chat(gateway, max_tokens=2)).status_code)

    async with job.attempt() as gateway:
        running = asyncio.create_task(script())
        assert isinstance(await gateway.interrupted(), BudgetUsedUp)
        await stop(running)
    assert set(statuses) == {200}
    assert len(await job.rows()) == len(statuses)


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_a_delayed_request_fails_only_if_its_client_gave_up(job: Job, is_stopped: bool) -> None:
    job.options = {"shell": UserShell({"OPENAI_BASE_URL": job.server.base}, frozenset(), print)}
    job.server.answer_by(gated(gate := asyncio.Event()))
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 0.1))
    async with job.attempt() as gateway:
        requests = [asyncio.create_task(chat(gateway, max_tokens=10)) for _ in range(8)]
        await until(lambda: gateway.delay)
        if is_stopped:
            gateway.interrupt(BudgetUsedUp("the budget is used up"))
        await stop(*requests)
        await until(lambda: not any(flight.clients for flight in gateway._flights))
        gateway.give_up()
        gate.set()
    assert bool(gateway.counts.failed) != is_stopped


async def test_a_budget_without_a_price_interrupts_the_job(job: Job) -> None:
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 1))
    async with job.attempt() as gateway:
        request = asyncio.create_task(chat(gateway, model="unpriced"))
        error = await gateway.interrupted()
        await stop(request)
    assert isinstance(error, InvalidInput)
    assert "price of unpriced" in str(error)


@pytest.mark.parametrize(
    ("status", "error"),
    [
        (503, {"message": "overloaded"}),
        (500, {"message": "oops"}),
        (401, {"message": "wrong key"}),
        (429, {"message": "no credit", "code": "insufficient_quota"}),
        (400, {"message": "Your credit balance is too low to access the Anthropic API."}),
    ],
)
async def test_outages_are_waited_out(job: Job, status: int, error: dict) -> None:
    job.server.answer_by(whole(status, {"error": error}))
    async with job.attempt() as gateway:
        request = asyncio.create_task(chat(gateway))
        await until(lambda: ("a valid API key" if status == 401 else "outage") in (gateway.waiting or ""))
        job.server.answer_by(sample)
        await job.node.models.reload()  # ends the endpoint's cooldown
        assert (await request).status_code == 200
        assert gateway.waiting is None


async def test_a_client_that_times_out_in_an_outage_interrupts_the_job(job: Job) -> None:
    await job.server.die()
    async with job.attempt() as gateway:
        request = asyncio.create_task(chat(gateway))
        await until(lambda: gateway.waiting)
        await stop(request)
        assert isinstance(await gateway.interrupted(), Unreachable)


@pytest.mark.parametrize("status", [400, 500])
async def test_an_error_that_the_request_causes_reaches_the_script_and_is_not_replayed(job: Job, status: int) -> None:
    async def picky(request, write):
        await (whole(status, {"error": {"message": "no"}}) if b"poison" in request.body else sample)(request, write)

    job.server.answer_by(picky)
    async with job.attempt() as gateway:
        await chat(gateway)
        assert (await chat(gateway, "poison")).status_code == status
        assert (await chat(gateway, model="smal")).status_code == 404
    assert [row.error is not None for row in await job.rows()] == [False, True, True]
    assert gateway.report.failed == 2
    job.server.answer_by(sample)
    async with job.attempt() as gateway:
        assert (await chat(gateway, "poison")).status_code == 200


@pytest.mark.parametrize("has_probe", [False, True])
async def test_a_request_is_not_blamed_for_a_second_outage(job: Job, has_probe: bool) -> None:
    # In the gap between the outages, the job's probe or another client's request succeeds.
    failures_after_gap, has_gap_ended = 0, False

    async def twice_down(request, write):
        nonlocal failures_after_gap, has_gap_ended
        if b"unlucky" not in request.body:
            has_gap_ended = any(b"unlucky" in one.body for one in job.server.asked)
        elif failures_after_gap < 1:
            failures_after_gap += has_gap_ended
            return await whole(500, {"error": {"message": "oops"}})(request, write)
        return await sample(request, write)

    job.server.answer_by(twice_down)
    async with job.attempt() as gateway:
        if has_probe:
            await chat(gateway)
        request = asyncio.create_task(chat(gateway, "unlucky"))
        if not has_probe:
            await until(lambda: gateway.waiting)
            await job.node.models.chat("small", "hello")
        assert (await request).status_code == 200
    assert (failures_after_gap, gateway.report.failed) == (1, 0)


async def test_a_broken_stream_restarts_the_job_but_not_for_ever(job: Job) -> None:
    job.server.answer_by(events(chunk("half"), pause_s=0.05, end=b""))
    for _ in range(attempt_gateway.MAX_BROKEN_STREAMS):
        async with job.attempt() as gateway:
            request = asyncio.create_task(chat(gateway, stream=True))
            assert isinstance(await gateway.interrupted(), Unreachable)
            assert not request.done()
            await stop(request)
    async with job.attempt() as gateway:
        assert '"error"' in (await chat(gateway, stream=True)).text


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(("lease_s", "paid"), [(600, 1), (1e-9, 0)])
async def test_a_fenced_attempt_gets_no_response_and_cannot_spend(
    job: Job, stream: bool, lease_s: float, paid: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshnode.detached.copy_writer.LEASE_S", lease_s)
    async with job.attempt() as gateway:
        await gateway._writer.confirm()
        await job.store.write(RUN, fence_of(9), Delta())
        requests = [asyncio.create_task(chat(gateway, stream=stream))]
        assert isinstance(await gateway.interrupted(), StorageError)
        requests.append(asyncio.create_task(chat(gateway, "more")))
        done, _ = await asyncio.wait(requests, timeout=0.2)
        await stop(*requests)
    assert not done
    assert len(job.server.asked) == paid


async def test_secrets_stay_out_of_rows_and_come_back_in_replay(job: Job) -> None:
    secret = 'hunter"2-hunter2'
    job.server.answer_by(completion(f"it is {secret}"))
    for _ in range(2):
        async with job.attempt(PASSWORD=secret) as gateway:
            response = await chat(gateway, f"repeat {secret}")
        assert response.json()["choices"][0]["message"]["content"] == f"it is {secret}"
    (row,) = await job.rows()
    assert "hunter" not in repr(row)


async def test_secrets_in_arguments_stay_out_of_rows_and_come_back_in_replay(job: Job) -> None:
    job.options["argument_secrets"] = ["hunter22", "hunter22-and-more", "another22"]
    text = " ".join(job.options["argument_secrets"])
    job.server.answer_by(completion(text))
    for _ in range(2):
        async with job.attempt(PASSWORD="another22") as gateway:
            response = await chat(gateway, f"repeat {text}")
        assert response.json()["choices"][0]["message"]["content"] == text
    (row,) = await job.rows()
    assert "<secret ARGUMENT_3> <secret ARGUMENT_1> <secret PASSWORD>" in repr(row)
    assert "hunter" not in repr(row)


async def test_a_jobs_provider_key_serves_that_job_alone_under_its_budget(job: Job) -> None:
    key = "made-up-key-of-one-job"
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 1))
    async with Stub(sample) as vendor:
        async with job.attempt(OPENAI_API_KEY=key, OPENAI_BASE_URL=vendor.base) as gateway:
            assert key not in str(gateway.environment)
            assert (await chat(gateway, model="gpt-4o-mini")).status_code == 200
            assert (await chat(gateway, model="small", max_tokens=2)).status_code == 200
            with pytest.raises(UnknownMethod):
                await job.node.models.chat("gpt-4o-mini", "hi")
            vendor.answer_by(whole(401, {"error": {"message": f"Incorrect API key provided: {key}"}}))
            rejected = await chat(gateway, "again", model="gpt-4o-mini")
        assert [one.headers["authorization"] for one in vendor.asked] == [f"Bearer {key}"] * 2
    assert (rejected.status_code, "--secret" in rejected.text) == (401, True)
    assert "authorization" not in job.server.asked[0].headers
    rows = await job.rows()
    assert rows[0].account.uses[0].money > 0
    assert (await spent_on(job.node.mesh, RUN)).calls == 2
    assert key not in repr(rows) + repr(registered_secrets())


async def test_a_vendors_host_is_waited_for_even_before_a_models_first_request(job: Job, nodes, monkeypatch) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "made-up-vendor-key")
    monkeypatch.setenv("OPENAI_BASE_URL", job.server.base)

    def is_offered() -> bool:
        return any(offer.model == "openai/*" for _, offer in job.node.models.offers())

    await nodes.start("b", role="client", providers=["openai"])
    await until(is_offered)
    async with job.attempt() as gateway:
        await nodes.running.pop("b").stop()
        await until(lambda: not is_offered())
        request = asyncio.create_task(chat(gateway, model="gpt-4o"))
        await until(lambda: gateway.waiting)
        await nodes.start("c", role="client", providers=["openai"])
        assert (await request).status_code == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "error"),
    [
        (403, {"message": "Project `p` does not have access to model `gpt-4.1`", "code": "model_not_found"}),
        (403, {"message": "Your API key does not have permission to use the specified resource."}),
        (429, {"message": "no quota", "code": "insufficient_quota"}),
    ],
)
async def test_the_refusal_of_one_model_reaches_the_script(job: Job, nodes, monkeypatch, status, error) -> None:
    async def picky(request, write):
        await (whole(status, {"error": error}) if b"gpt-4.1" in request.body else sample)(request, write)

    job.server.answer_by(picky)
    monkeypatch.setenv("OPENAI_API_KEY", "made-up-vendor-key")
    monkeypatch.setenv("OPENAI_BASE_URL", job.server.base)
    await nodes.start("b", role="client", providers=["openai"])
    await until(lambda: any(offer.model == "openai/*" for _, offer in job.node.models.offers()))
    async with job.attempt() as gateway:
        assert (await chat(gateway, model="gpt-4o")).status_code == 200
        assert (await chat(gateway, model="gpt-4.1")).status_code == status


async def test_an_idle_connection_outlasts_one_to_a_node(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "HEADER_TIMEOUT_S", 0.05)
    usual = HttpServer(Response(), listen("127.0.0.1", 0))
    await usual.start()
    async with job.attempt() as gateway:
        reader, writer = await asyncio.open_connection(*gateway.server.address.split(":"))
        with closing(writer):
            for _ in range(2):
                other_reader, other_writer = await asyncio.open_connection(*usual.address.split(":"))
                await other_reader.read()
                other_writer.close()
            await usual.close()
            writer.write(b"GET /v1/models HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            assert (await reader.readline()).startswith(b"HTTP/1.1 401")
