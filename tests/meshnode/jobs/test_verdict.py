"""A job's status over all of its attempts, its user's limits and its prices."""

import pytest

from consensus.machines.ledger import NANO, Rules
from meshnode.core.actor import Actor, acting_as
from meshnode.detached import ownership
from meshnode.detached.notifications import message_of
from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError
from meshnode.evaluation.spending import spent_on
from meshnode.jobs import verdict
from meshnode.jobs.attempt import AttemptProgress
from meshnode.jobs.parts import JobState
from meshnode.jobs.terms import JobTerms, checked_prices
from meshnode.models.request_types import Call, Origin
from tests.meshnode.jobs.lab import started
from tests.meshnode.jobs.scripts import ASK, PRICED
from tests.meshnode.models.stub import Stub, chat_handler, chunk, events, whole


@pytest.mark.parametrize(
    ("last", "stalls"),
    [
        ({"requests": 20, "has_paid": True, "counts": True}, 3),
        ({"requests": 21, "has_paid": True, "counts": True}, 0),
        ({"requests": 20, "has_paid": True, "counts": True, "seconds": 99}, 3),
        ({"requests": 20, "counts": True, "seconds": 99}, 0),
        ({"requests": 20, "counts": True, "seconds": 11}, 3),
        ({"requests": 5}, 2),
    ],
)
def test_only_an_interrupted_attempt_without_progress_is_a_stall(last, stalls):
    judge, state = (
        verdict.JobVerdict(JobState(progress=AttemptProgress(**last, most_requests=20, most_seconds=10, stalls=2))),
        JobState(),
    )
    judge.begin(state)
    assert (state.progress.stalls, judge.is_stalled) == (stalls, stalls == 3)


@pytest.mark.parametrize("prices", [{"m": (-1, 1)}, {"m": (float("nan"), 1)}, {"m": (1,)}, {"": (1, 1)}, {"m": "1,1"}])
def test_invalid_prices_are_rejected(prices):
    with pytest.raises(InvalidInput):
        checked_prices(prices)


def test_a_price_may_have_the_scripts_name_for_the_model():
    terms = JobTerms("alice@laptop", {"openai/mine": (1.0, 2.0)})
    calls = [terms.apply(Call(model, "chat", b"{}")) for model in ("mine", "yours")]
    assert [(one.origin.user, one.price) for one in calls] == [("alice", (1.0, 2.0)), ("alice", None)]


@pytest.mark.slow
async def test_a_job_that_pays_again_at_each_restart_pauses_and_can_resume(lab, monkeypatch):
    monkeypatch.setattr(ownership, "TAKEOVER_S", 0.1)
    monkeypatch.setattr(ownership, "RETRY_S", 0.1)

    async def breaks_streams(request, write):
        await (events(chunk("a"), pause_s=0.05, end=b"") if request.json.get("stream") else chat_handler("a"))(
            request, write
        )

    async with Stub(breaks_streams) as server:
        node = await lab.start("a", models={"small": {"base": server.base, **PRICED}})
        job = await lab.submit(node, ASK + "ask(f'pid{os.getpid()}')\nask(f'pid{os.getpid()}', stream=True)")
        with pytest.raises(
            MeshError, match=r"3 times in a row without progress, and paid up to .* broke off"
        ) as paused:
            await job.wait()
        assert (type(paused.value), job.status, len(server.asked)) == (MeshError, "paused", 8)
        assert (await job.progress()).pause.cause == "interruptions"
        server.answer_by(chat_handler("a"))
        await job.resume()
        result = await job.wait()
    assert (result.attempts, result.totals.restarts, result.totals.succeeded, result.totals.failed) == (5, 4, 6, 4)
    assert "4 of 10 model requests failed; its restarts paid up to" in message_of(await job.progress())["text"]


@pytest.mark.slow
async def test_a_job_fails_until_one_of_its_requests_succeeds(lab):
    missing = whole(404, {"error": {"message": "no such model", "code": "model_not_found"}})
    async with Stub(missing) as server:
        node = await lab.start("a", models={"gpt-4o-mni": {"base": server.base}})
        job = await lab.submit(node, ASK + "ask('?', 'gpt-4o-mni')")
        for failed in (1, 2):
            result = await job.wait()
            assert (job.status, result.exit_code, result.totals.failed) == ("failed", 1, failed)
            assert "did you mean 'gpt-4o-mini'" in (await job.progress()).reason
            if failed == 2:
                server.answer_by(chat_handler("a"))
            await job.resume()
        assert (await job.wait()).exit_code == 0


@pytest.mark.slow
@pytest.mark.parametrize(("models", "status"), [(["gone", "gone"], "failed"), (["gone", "small", "gone"], "done")])
async def test_the_requests_of_remote_programs_count(lab, models, status):
    async with Stub(chat_handler("a")) as good, Stub(whole(400, {"error": {"message": "retired"}})) as bad:
        hosts = {"a": await lab.start("a", models={"small": {"base": good.base}, "gone": {"base": bad.base}})}
        hosts["b"] = await lab.start("b")
        job = await lab.submit(hosts["a"])
        await started(job)
        del hosts[(await job.progress()).owner]
        [other] = hosts.values()
        for model in models:
            await other.models.ask(Call(model, "chat", b'{"messages": []}', origin=Origin(run=job.id)))
        lab.gate.touch()
        totals = (await job.wait()).totals
    assert (job.status, totals.failed, totals.succeeded) == (status, 2, models.count("small"))
    assert "retired" in totals.first_error


@pytest.mark.slow
async def test_a_job_pauses_for_a_price_and_at_its_users_budget(lab):
    async with Stub(chat_handler("a")) as server:
        node = await lab.start("a", models={"small": {"base": server.base}})
        other = await lab.start("b")
        await node.models.limits.set("user alice", Rules(money=NANO // 5))
        job = await lab.submit(node, ASK + "for n in range(30): ask(str(n))", by="alice@laptop")
        with pytest.raises(MeshError, match="--price small=INPUT,OUTPUT"):
            await job.wait()
        assert (job.status, server.asked) == ("paused", [])
        await (await other.jobs.get(job.id)).resume(prices={"small": (1e3, 1e3)})
        job = await other.jobs.get(job.id)
        with pytest.raises(BudgetUsedUp, match="alice"):
            await job.wait()
        assert 0 < (await spent_on(node.mesh, job.id)).usd <= 0.2
        newer = await lab.submit(other, "", by="bob@desk", reuse=job.id)
        assert await newer.stored.prices() == {"small": (1e3, 1e3)}
        for user, expected in (("alice", job), ("bob", newer), ("carol", newer)):
            with acting_as(Actor("node-token", claimed_user=user)):
                assert (await other.jobs.get("last")).id == expected.id


@pytest.mark.slow
@pytest.mark.parametrize(("prompt", "first"), [('"same"', 2), ("str(trial)", 2), ('"same"', 1)])
async def test_a_script_that_resumes_gets_new_samples(lab, prompt, first):
    script = f"""
done = os.path.join(os.environ["MESHNODE_KEEP_DIR"], "done")
for trial in range({first}, 4) if os.path.exists(done) else range({first}):
    ask({prompt})
open(done, "w").write("2")
sys.exit(trial < 3)
"""
    async with Stub(chat_handler("a")) as stub:
        host = await lab.start("host", models={"small": {"base": stub.base, "price_input": 1, "price_output": 1}})
        job = await lab.submit(host, ASK + script)
        assert not (await job.wait()).warning
        await job.resume()
        result = await job.wait()
        assert (result.replay.replayed, len(stub.asked)) == (0, 4)
