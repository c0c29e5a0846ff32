"""Infrastructure failures are waited out, and never scored."""

import asyncio

import pytest

from meshnode import runs
from meshnode.cli.runs.rows import print_comparison
from meshnode.errors import MeshError, MeshTimeout, Overloaded, RemoteError, UnknownMethod
from meshnode.evaluation import failures, outages
from meshnode.evaluation.coordinator import evaluate
from meshnode.evaluation.failures import is_infrastructure_failure
from meshnode.evaluation.options import NO_METRIC
from meshnode.evaluation.outages import OutageDetector
from meshnode.models.routing.advertisements import no_such_model
from meshnode.programs.tasks.result import TaskError
from tests.meshnode.evaluation.mesh import Node, as_mesh, double, examples, mesh_of, rows
from tests.support.waiting import until


def unavailable_for(numbers):
    def program(inputs):
        if inputs["n"] in numbers:
            raise ConnectionRefusedError("the server is down")
        return double(inputs)

    return program


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (RemoteError("away", code="http_500"), True),
        (RemoteError("bad key", code="http_401"), True),
        (Overloaded("busy"), True),
        (MeshTimeout("no response from the model server"), True),
        (no_such_model("m", ["n"]), True),
        (UnknownMethod("this node has no tool 'x'"), False),
        (RemoteError("a/b: raised by a tool", code="KeyError"), False),
        (ValueError("no"), False),
    ],
)
def test_classification(error, expected):
    assert is_infrastructure_failure(TaskError.from_exception(error)) is expected


def test_a_rejected_key_is_shown_from_the_first_failure_to_the_first_success():
    detector = OutageDetector()
    detector.add(0)
    detector.add(1)
    detector.failed(0, TaskError.from_exception(RemoteError("bad key", code="http_401")), "program", 0.0)
    assert detector.reason.startswith("waiting for a working API key")
    detector.succeeded(1)
    assert detector.reason is None


def test_rows_without_a_code_or_traceback():
    assert is_infrastructure_failure(TaskError("RemoteError", "a/m: away; tried for 20 s"))
    assert not is_infrastructure_failure(TaskError("MeshTimeout", "program 'qa' ran for more than 1 s"))


@pytest.fixture
def short_wait(monkeypatch):
    monkeypatch.setattr(outages, "FIRST_DELAY_S", 0.01)
    monkeypatch.setattr(outages, "MAX_DELAY_S", 0.02)
    monkeypatch.setattr(failures, "OUTAGE_WAIT_S", 0.1)


async def with_scored_outage(monkeypatch, mesh, count, url):
    """Store a run whose infrastructure failures are final, as in earlier releases."""
    with monkeypatch.context() as patch:
        patch.setattr(failures, "OUTAGE_WAIT_S", 0)
        return await evaluate(as_mesh(mesh), "qa", examples(count), runs=url)


@pytest.mark.parametrize(
    ("numbers", "cause"), [(range(40), "a server or the network"), (range(10, 30), "example 10"), ([17], "example 17")]
)
async def test_a_lasting_outage_fails_the_run_without_a_score_until_it_is_resumed(tmp_path, short_wait, numbers, cause):
    url, down = f"sqlite:///{tmp_path}/runs", set(numbers)
    mesh, (node,) = mesh_of(1, unavailable_for(down))
    with pytest.raises(MeshError, match=f"no score, because .*{cause}.*the server is down") as raised:
        await evaluate(as_mesh(mesh), "qa", examples(40), runs=url)
    assert raised.value.reason == "outage"
    with runs.load("last", runs=url) as failed:
        assert (failed.run.state, (failed.run.summary or {}).get("score")) == ("failed", None)
        finished = [row.score for row in failed.rows() if row.index not in down]
        assert failed.score == (round(100 * sum(finished) / len(finished), 2) if finished else 0)
    down.clear()
    node.seen.clear()
    resumed = await evaluate(as_mesh(mesh), "qa", examples(40), runs=url, run="last")
    assert set(node.seen) == set(numbers)
    assert rows(resumed) == rows(await evaluate(as_mesh(mesh), "qa", examples(40)))


async def test_a_run_without_a_metric_keeps_a_row_on_which_a_server_fails(short_wait):
    mesh, _ = mesh_of(1, unavailable_for({17}))
    assert (await evaluate(as_mesh(mesh), "qa", examples(40), metric=NO_METRIC)).infrastructure_failed == 1


@pytest.mark.parametrize("scheme", ["sqlite:///", "file://"])
async def test_a_stored_outage_is_left_out_of_a_diff_and_repaired_by_a_resume(tmp_path, scheme, monkeypatch):
    url, down = f"{scheme}{tmp_path}/runs", set()
    mesh, (node,) = mesh_of(1, unavailable_for(down))
    good = await evaluate(as_mesh(mesh), "qa", examples(40), runs=url)
    down.update(range(10, 30))
    bad = await with_scored_outage(monkeypatch, mesh, 40, url)
    assert (good.infrastructure_failed, bad.to_json()["infrastructure_failed"], bad.failed) == (0, 20, 23)
    with runs.load(good.run, runs=url) as before, runs.load(bad.run, runs=url) as after:
        diff = before.compare(after)
        assert (diff.pairs, diff.worse, diff.infrastructure_failed) == (20, 0, 20)
        down.clear()
        node.seen.clear()
        resumed = await evaluate(as_mesh(mesh), "qa", examples(40), runs=url, run=bad.run)
        assert set(node.seen) == set(range(10, 30))
        assert rows(resumed) == rows(good)
        assert after.scores() == before.scores()
        assert not after.infrastructure_failures()


async def test_a_diff_without_comparable_rows_shows_each_runs_own_score(tmp_path, capsys, monkeypatch):
    url, down = f"sqlite:///{tmp_path}/runs", set()
    mesh, _ = mesh_of(1, unavailable_for(down))
    good = await evaluate(as_mesh(mesh), "qa", examples(4), runs=url)
    down.update(range(4))
    bad = await with_scored_outage(monkeypatch, mesh, 4, url)
    with runs.load(good.run, runs=url) as before, runs.load(bad.run, runs=url) as after:
        print_comparison(before, after, 0)
    assert good.score > 0
    assert f"{good.score:.2f}  {good.run}" in capsys.readouterr().out


@pytest.mark.parametrize("waits", [False, True])
async def test_evaluation_waits_out_an_outage_and_reports_why(monkeypatch, waits):
    monkeypatch.setattr(outages, "FIRST_DELAY_S", 0.01)
    down, seen = set(), []
    program = unavailable_for(down)

    def breaks_after_ten(inputs):
        if inputs["n"] == 10 and not began:
            began.append(True)
            down.update(range(40))
        return program(inputs)

    began = []
    mesh, _ = mesh_of(1, breaks_after_ten, slots=1)
    run = asyncio.create_task(
        evaluate(as_mesh(mesh), "qa", examples(40), wait_out_outages=waits, on_progress=seen.append)
    )
    await until(lambda: seen and (seen[-1].waiting or "").startswith("waiting"))
    assert seen[-1].waiting == "waiting out an outage: ConnectionRefusedError: the server is down"
    down.clear()
    assert rows(await run) == rows(await evaluate(as_mesh(mesh), "qa", examples(40)))


async def test_evaluation_waits_for_a_node():
    mesh, (node,) = mesh_of(1, double)
    mesh.kill(node)
    seen = []
    options = {"distributed": True, "wait_out_outages": True, "on_progress": seen.append}
    run = asyncio.create_task(evaluate(as_mesh(mesh), "qa", examples(5), **options))
    await until(lambda: seen)
    assert seen[-1].waiting.startswith("waiting for a node: no other node is alive")
    mesh.join(Node("late", {"qa": double}, 2))
    assert (await run).nodes == {"late": 5}
    assert seen[-1].waiting is None
