"""Which recorded response a request gets, and what the report says when it gets none."""

import json
import uuid
from datetime import UTC, datetime

import pytest

from meshnode.core.run_warnings import collect_warnings
from meshnode.jobs.replay import attempt_gateway
from meshnode.jobs.replay.own_values import OwnValues
from meshnode.jobs.replay.request_keys import RequestKey, essential_body
from meshnode.jobs.replay.rows import RowCodec
from meshnode.models.request_types import Answer, Call
from tests.meshnode.jobs.replay.conftest import Job, chat, sample
from tests.meshnode.models.stub import completion
from tests.support.waiting import until


def own_code(gateway):
    code = str(uuid.uuid4())
    gateway._journal.notes.own_values.add_code(code)
    return code


async def test_a_label_never_causes_a_miss(job: Job, monkeypatch) -> None:
    monkeypatch.setattr(attempt_gateway, "CLAIM_S", 0.01)
    found = []
    for callers in (("cache None 0", ":/1", "cache 1 0"), (":/7", "cache None 3", "")):
        async with job.attempt() as gateway:
            found.append({(await chat(gateway, caller=caller)).text for caller in callers})
    assert found[0] == found[1]
    assert len(job.server.asked) == 3


async def test_requests_that_differ_in_a_masked_or_ignored_part_never_share_a_response(job: Job) -> None:
    found = []
    for _ in range(2):
        async with job.attempt() as gateway:
            coded = [await chat(gateway, f"{own_code(gateway)} {ending}", "cache None 0") for ending in "ab"]
            named = [await chat(gateway, caller="cache None 0", user=user) for user in "ab"]
        found.append([one.text for one in coded + named])
    assert found[0] == found[1]
    assert (len(set(found[0])), gateway.report.replayed, gateway.report.masked) == (4, 4, 2)


async def test_a_prompt_replays_only_for_the_same_time(job: Job) -> None:
    async with job.attempt() as gateway:
        await chat(gateway, then := datetime.now(UTC).isoformat())
    async with job.attempt() as gateway:
        await chat(gateway, datetime.now(UTC).isoformat())
        assert gateway.report.replayed == 0
        await chat(gateway, then)
    assert (gateway.report.replayed, gateway.report.masked) == (1, 0)


async def test_a_response_without_an_answer_is_requested_again(job: Job) -> None:
    job.server.answer_by(completion(""), sample)
    texts = []
    for _ in range(3):
        async with job.attempt() as gateway:
            texts.append((await chat(gateway)).json()["choices"][0]["message"]["content"])
        assert not gateway.report.has_diverged
    assert "" == texts[0] != texts[1] == texts[2]


@pytest.mark.parametrize("model", ["main", "group"])
async def test_a_response_belongs_to_its_upstream_model(job: Job, nodes, model: str) -> None:
    def is_offered() -> bool:
        return {"main", "group"} <= {offer.model for _, offer in job.node.models.offers()}

    reports = []
    for name, upstream in zip("bcd", ("tiny", "huge", "tiny"), strict=True):
        models = {"main": {"base": job.server.base, "model": upstream}, "group": {"any_of": ["main"]}}
        await nodes.start(name, role="client", models=models)
        await until(is_offered)
        async with job.attempt() as gateway:
            await chat(gateway, model=model)
        reports.append(gateway.report)
        await nodes.running.pop(name).stop()
        await until(lambda: not is_offered())
    assert [one.json["model"] for one in job.server.asked] == ["tiny", "huge"]
    assert f"tiny answered it, and {model} is now huge" in reports[1].difference


@pytest.mark.parametrize("model", ["main", "group"])
async def test_replay_warns_only_if_no_recorded_server_is_left(job: Job, nodes, model: str) -> None:
    def is_offered() -> bool:
        return bool({"main", "group"} & {offer.model for _, offer in job.node.models.offers()})

    old = job.server.base
    new = job.proxy.base
    counts = []
    for name, base in {"first": old, "other-node": old, "grown": [new, old], "replaced": new}.items():
        await nodes.start(name, role="client", models={"main": {"base": base}, "group": {"any_of": ["main"]}})
        await until(lambda: {"main", "group"} <= {offer.model for _, offer in job.node.models.offers()})
        warnings = []
        with collect_warnings(warnings.append):
            async with job.attempt() as gateway:
                await chat(gateway, model=model)
        counts.append((gateway.report.replayed, len(warnings)))
        await nodes.running.pop(name).stop()
        await until(lambda: not is_offered())
    assert counts == [(0, 0), (1, 0), (1, 0), (1, 1)]
    assert "the model main now has another server" in warnings[0]


async def test_the_report_shows_the_first_new_request_against_the_nearest_unused_one(job: Job) -> None:
    filler = "Some context. " * 100
    for ending in ("Be brief.", "Be kind, password-1."):
        async with job.attempt(PASSWORD="password-1") as gateway:
            await chat(gateway, "unchanged")
            if ending == "Be brief.":
                await chat(gateway, "something else")
            await chat(gateway, f"For {own_code(gateway)}\n{filler}{ending}")
    heading, *lines = gateway.report.difference.split("\n")
    [removed], [added] = ([line for line in lines if line.startswith(sign)] for sign in "-+")
    assert "row 2" in heading
    assert (removed[-9:], added.rpartition(". ")[2]) == ("Be brief.", "Be kind, <secret PASSWORD>.")
    assert len(added) < 200


@pytest.mark.parametrize(
    ("content_type", "body"),
    [
        ("application/x-ndjson", b'{"response": "a"}\n{"done": true}\n'),
        ("application/vnd.amazon.eventstream", b"\0\xff"),
    ],
)
def test_rows_keep_other_content_types_and_the_server(content_type: str, body: bytes) -> None:
    codec, call = RowCodec({}, "a"), Call("", "chat", b"{}")
    key, other = (RequestKey(call, b"", server, OwnValues({}).mask) for server in ("http://one", "http://other"))
    response = Answer(200, body, headers={"content-type": content_type})
    recording = codec.decode(codec.encode(key, [], response, None, 0))
    replayed = recording.answer(recording.response.body)
    assert (replayed.body, replayed.headers["content-type"]) == (body, content_type)
    assert key.exact != other.exact


def test_the_billing_and_tracing_ids_of_coding_agents_are_ignored() -> None:
    def of_claude_code(label, text):
        system = [{"type": "text", "text": f"x-anthropic-billing-header: cc_version=2.1.3; cch={label}; {text}"}]
        return {"system": system}

    def of_codex(label, text):
        item = {"id": label, "content": "hi", "internal_chat_message_metadata_passthrough": {"turn_id": label}}
        return {"client_metadata": {"turn_id": label}, "input": [item, {"type": "item_reference", "id": text}]}

    for request in (of_claude_code, of_codex):
        first, relabeled, other = (essential_body(json.dumps(request(*one)).encode()) for one in ("ax", "bx", "ay"))
        assert first == relabeled != other


def test_a_labeled_request_still_has_its_hash_of_the_last_release() -> None:
    call = Call("m", "responses", b'{"client_metadata":{"team":"a"},"input":[{"id":"1","content":"hi"}]}')
    assert [one.hex() for one in RequestKey(call, b"", "", lambda body: (body, [])).labeled] == [
        "096e7d9ab9c3bd46784543fb7a57f0b284e14fdc4bd2ef24"
    ]
