"""Infrastructure failures are counted apart, retried on request, or waited out."""

import asyncio

import pytest

from meshnode import runs
from meshnode.cli.run_rows import print_comparison
from meshnode.errors import MeshTimeout, Overloaded, RemoteError, UnknownMethod
from meshnode.evaluation import outages
from meshnode.evaluation.coordinator import evaluate
from meshnode.evaluation.outages import OutageRetries, is_infrastructure_failure
from meshnode.programs.tasks.result import TaskError
from tests.meshnode.evaluation.mesh import Node, as_mesh, double, examples, mesh_of, rows
from tests.waiting import until

DOWN = TaskError("RemoteError", "away", code="http_500")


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
        (UnknownMethod("no node offers a model 'm'"), True),
        (UnknownMethod("this node has no tool 'x'"), False),
        (RemoteError("a/b: raised by a tool", code="KeyError"), False),
        (ValueError("no"), False),
    ],
)
def test_classification(error, expected):
    assert is_infrastructure_failure(TaskError.from_exception(error)) is expected


def test_rows_without_a_code_or_traceback():
    assert is_infrastructure_failure(TaskError("RemoteError", "a/m: away; tried for 20 s"))
    assert not is_infrastructure_failure(TaskError("MeshTimeout", "program 'qa' ran for more than 1 s"))


@pytest.mark.parametrize("scheme", ["sqlite:///", "file://"])
async def test_outage_is_left_out_of_a_diff_and_repaired_by_a_retry(tmp_path, scheme):
    url, down = f"{scheme}{tmp_path}/runs", set()
    mesh, (node,) = mesh_of(1, unavailable_for(down))
    good = await evaluate(as_mesh(mesh), "qa", examples(40), runs=url)
    down.update(range(10, 30))
    bad = await evaluate(as_mesh(mesh), "qa", examples(40), runs=url)
    assert (good.infrastructure_failed, bad.to_json()["infrastructure_failed"], bad.failed) == (0, 20, 23)
    with runs.load(good.run, runs=url) as before, runs.load(bad.run, runs=url) as after:
        diff = before.compare(after)
        assert (diff.pairs, diff.worse, diff.infrastructure_failed) == (20, 0, 20)
        down.clear()
        node.seen.clear()
        retried = await evaluate(as_mesh(mesh), "qa", examples(40), runs=url, run=bad.run, retry_failed=True)
        assert set(node.seen) == {row.index for row in bad.results if row.error}
        assert rows(retried) == rows(good)
        assert after.scores() == before.scores()
        assert not after.infrastructure_failures()


async def test_a_diff_without_comparable_rows_shows_each_runs_own_score(tmp_path, capsys):
    url, down = f"sqlite:///{tmp_path}/runs", set()
    mesh, _ = mesh_of(1, unavailable_for(down))
    good = await evaluate(as_mesh(mesh), "qa", examples(4), runs=url)
    down.update(range(4))
    bad = await evaluate(as_mesh(mesh), "qa", examples(4), runs=url)
    with runs.load(good.run, runs=url) as before, runs.load(bad.run, runs=url) as after:
        print_comparison(before, after, 0)
    assert good.score > 0
    assert f"{good.score:.2f}  {good.run}" in capsys.readouterr().out


async def test_evaluation_waits_out_an_outage_and_reports_why(monkeypatch):
    monkeypatch.setattr(outages, "FIRST_DELAY_S", 0.01)
    down, seen = set(range(10, 40)), []
    mesh, _ = mesh_of(2, unavailable_for(down))
    run = asyncio.create_task(
        evaluate(as_mesh(mesh), "qa", examples(40), wait_out_outages=True, on_progress=seen.append)
    )
    await until(lambda: seen and seen[-1].waiting and seen[-1].done == 10)
    assert seen[-1].waiting == "waiting out an outage: ConnectionRefusedError: the server is down"
    down.clear()
    assert rows(await run) == rows(await evaluate(as_mesh(mesh), "qa", examples(40)))


@pytest.mark.parametrize(("reason", "expected"), [(None, 0), ("waiting: m on a fails (500)", 1)])
async def test_timeout_counts_as_infrastructure_while_the_model_server_fails(monkeypatch, reason, expected):
    async def report_reason(_mesh, _done, _crowded, report):
        report(reason)

    async def time_out(_task):
        raise MeshTimeout("program 'qa' ran too long")

    monkeypatch.setattr("meshnode.evaluation.coordinator.report_wait_reasons", report_reason)
    mesh, (node,) = mesh_of(1, double)
    node.answer = time_out
    result = await evaluate(as_mesh(mesh), "qa", examples(1))
    assert (result.failed, result.infrastructure_failed) == (1, expected)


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


def simulate(fails, count=100):
    """Return the time of each final failure by index, and the number of attempts."""
    retries, failed, attempts = OutageRetries(), {}, 0
    for now in range(4000):
        for index in retries.take_due(now) if now else range(count):
            attempts += 1
            error = DOWN if fails(index, now) else None
            if not retries.defer(index, error, now) and error:
                failed[index] = now
    assert retries.reason is None
    return failed, attempts


def test_long_outage_is_probed_sparingly_and_fails_nothing():
    failed, attempts = simulate(lambda index, now: index >= 20 and index != 22 and now < 3600)
    assert not failed
    assert attempts < 200 + 3600 / outages.MAX_DELAY_S


def test_inputs_that_crash_the_server_do_not_block_the_run():
    failed, _ = simulate(lambda index, now: index % 10 == 3)
    assert sorted(failed) == list(range(3, 100, 10))
    assert max(failed.values()) < 30
    failed, _ = simulate(lambda index, now: index == 99)
    assert failed[99] > outages.AMBIGUOUS_WAIT_S
