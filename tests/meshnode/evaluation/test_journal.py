"""A run that is resumed repeats nothing it finished, whatever ended it."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, ClassVar

import msgspec
import pytest

from meshnode import runs as runs_of
from meshnode.core.serialization import pack, unpack
from meshnode.errors import InvalidInput
from meshnode.evaluation.coordinator import Evaluation, Settings, evaluate
from meshnode.evaluation.journal import RunJournal
from meshnode.evaluation.request import KIND, PreparedRun, run_settings
from meshnode.evaluation.results import EvaluationResult, Progress, Row
from meshnode.evaluation.run_writer import OpenRun
from meshnode.evaluation.scheduler.messages import RunTask, TaskError, TaskReply
from meshnode.evaluation.stored_row import to_stored_row
from meshnode.storage import Runs, default_url, open_runs
from meshnode.storage.runs import Finished, StorageError
from tests.meshnode.evaluation.mesh import MeshStandIn, Node, as_mesh, client, mesh_of, until

ROOT = Path(__file__).parents[3]


def answer(inputs: dict[str, Any]) -> dict[str, Any]:
    if inputs["n"] % 7 == 3:
        raise ValueError(f"no answer to {inputs['n']}")
    return {"answer": str(2 * inputs["n"]), "parts": (1, {"n": inputs["n"]})}


def examples(count: int) -> list[dict[str, Any]]:
    return [{"n": n, "answer": str(2 * n)} for n in range(count)]


@pytest.fixture(params=["sqlite", "files"])
def runs(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Runs]:
    opened = open_runs(f"sqlite:///{tmp_path}/r.db" if request.param == "sqlite" else f"file://{tmp_path}/r")
    yield opened
    opened.close()


def prepared(program: str = "qa", metric: Any = "exact", state: bytes | None = None) -> PreparedRun:
    return PreparedRun(KIND, program, run_settings(metric, state), state=state)


def rows(result: EvaluationResult) -> list[tuple[Any, ...]]:
    return [(row.index, row.score, row.prediction, row.error) for row in result.results]


async def test_stopped_run_is_resumed_without_repeating_what_it_finished(runs: Runs) -> None:
    mesh, nodes = mesh_of(2, answer)

    async def hang_later(task: RunTask) -> TaskReply:
        if unpack(task.example)["n"] >= 100:
            await asyncio.Event().wait()
        return await nodes[0].run(task)

    for node in nodes:
        node.answer = hang_later
    with OpenRun(runs, prepared()) as opened:
        first = Evaluation(as_mesh(mesh), "qa", examples(200), Settings(), run=RunJournal(opened))
        work = asyncio.ensure_future(first.run())
        await until(lambda: first.result().examples == 100)
        first.stop()
        partial = await work
    run_id = opened.run_id
    assert runs.load_run(run_id).state == "stopped"
    stored = {row.index for row in runs.load_finished(run_id, limit=1000)}
    assert stored == {row.index for row in partial.results} == set(range(100))

    again, nodes_again = mesh_of(2, answer)
    resumed = await evaluate(as_mesh(again), "qa", examples(200), run=run_id, runs=runs)
    ran = nodes_again[0].seen + nodes_again[1].seen
    assert set(ran) == set(range(200)) - stored
    assert resumed.resumed == 100
    reference_mesh, _ = mesh_of(1, answer)
    uninterrupted = await evaluate(as_mesh(reference_mesh), "qa", examples(200))
    assert [row[:3] for row in rows(resumed)] == [row[:3] for row in rows(uninterrupted)]
    assert resumed.score == uninterrupted.score
    run = runs.load_run(run_id)
    assert run.state == "done"
    assert run.summary is not None
    assert run.summary["score"] == resumed.score
    assert [point.value for point in runs.load_history(run_id, "score")] == [resumed.score]


async def test_finished_run_resumed_again_runs_nothing(runs: Runs) -> None:
    mesh, _ = mesh_of(1, answer)
    first = await evaluate(as_mesh(mesh), "qa", examples(20), runs=runs, name="mine")
    idle, nodes = mesh_of(1, answer)
    again = await evaluate(as_mesh(idle), "qa", examples(20), run="mine", runs=runs)
    assert rows(again) == rows(first)
    assert not nodes[0].seen


def test_run_with_lone_surrogates_in_its_names_is_resumed(runs: Runs) -> None:
    OpenRun(runs, prepared("half \ud83d", "\ud83d"), run_id="mine").close()
    with OpenRun(runs, prepared("half \ud83d", "\ud83d"), resume="mine") as run:
        assert run.run_id == "mine"


async def test_resuming_with_other_data_or_another_metric_is_refused(runs: Runs) -> None:
    mesh, _ = mesh_of(1, answer)
    OpenRun(runs, prepared(), run_id="mine").close()
    await evaluate(as_mesh(mesh), "qa", examples(5), run="mine", runs=runs)
    other = [{"n": n + 1, "answer": ""} for n in range(5)]
    with pytest.raises(InvalidInput, match="example 0 differs from the one this run evaluated"):
        await evaluate(as_mesh(mesh), "qa", other, run="mine", runs=runs)
    left = runs.load_run("mine")
    assert (left.state, left.summary["examples"]) == ("done", 5), "a rejected resume changes nothing"
    tuned = runs.create_run("qa", kind="optimisation").run_id
    runs.end_run(tuned, "done", {"score": 75.0})
    with pytest.raises(InvalidInput, match=f"run {tuned} is of kind 'optimisation'"):
        OpenRun(runs, prepared("qa", metric="exact"), resume="last")
    assert runs.load_run(tuned).summary == {"score": 75.0}
    runs.delete_run(tuned)
    with pytest.raises(InvalidInput, match="run mine has metric 'exact', not 'f1'"):
        OpenRun(runs, prepared("qa", metric="f1"), resume="mine")
    with pytest.raises(InvalidInput, match="run mine has program 'qa', not 'qb'"):
        OpenRun(runs, prepared("qb", metric="exact"), resume="mine")
    with pytest.raises(InvalidInput, match="run mine has state None"):
        OpenRun(runs, prepared("qa", metric="exact", state=b"{}"), resume="mine")
    with pytest.raises(InvalidInput, match="there is no run 'yours'; recent runs: mine"):
        OpenRun(runs, prepared("qa", metric="exact"), resume="yours")


class Disk:
    """Wraps a store's `add_finished` to block until released, or to simulate a full disk."""

    def __init__(self, runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
        self._write = runs.add_finished
        self.go_on = threading.Event()
        self.full = False
        self.groups: list[int] = []
        monkeypatch.setattr(runs, "add_finished", self.add_finished)

    def add_finished(self, run_id: str, rows: Sequence[Finished]) -> None:
        assert self.go_on.wait(60)
        if self.full:
            raise StorageError("disk full")
        self.groups.append(len(rows))
        self._write(run_id, rows)


async def test_rows_are_reported_only_when_durable_and_a_slow_disk_enlarges_batches(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = Disk(runs, monkeypatch)
    mesh, nodes = mesh_of(1, answer)
    reported: list[Row] = []
    work = asyncio.ensure_future(evaluate(as_mesh(mesh), "qa", examples(30), on_row=reported.append, runs=runs))
    async with asyncio.timeout(60):
        while sum(nodes[0].seen.values()) < 30 or nodes[0].running:  # noqa: ASYNC110 - plain facts of the stand-in
            await asyncio.sleep(0)
    assert reported == []
    disk.go_on.set()
    await work
    assert [row.index for row in reported] == list(range(30))
    assert len(disk.groups) <= 3
    assert sum(disk.groups) == 30


async def test_full_disk_ends_the_evaluation_with_its_error(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = Disk(runs, monkeypatch)
    disk.full = True
    disk.go_on.set()
    mesh, _ = mesh_of(1, answer)
    with pytest.raises(StorageError, match="disk full"):
        await evaluate(as_mesh(mesh), "qa", examples(30), runs=runs)
    assert [run.state for run in runs.list_runs()] == ["failed"]


async def test_metric_at_the_caller_is_not_computed_again(runs: Runs) -> None:
    calls: Counter[int] = Counter()

    def metric(example: Any, prediction: Any) -> float:
        calls[example.n] += 1
        return 0.5

    mesh, _ = mesh_of(1, answer)
    await evaluate(as_mesh(mesh), "qa", examples(5), metric=metric, runs=runs)
    result = await evaluate(as_mesh(mesh), "qa", examples(5), metric=metric, run="last", runs=runs)
    assert max(calls.values()) == 1
    assert result.resumed == 5


COORDINATOR = textwrap.dedent(
    """
    import asyncio, os, sys
    from meshnode.evaluation.coordinator import evaluate
    from meshnode.storage import open_runs
    from meshnode.core.serialization import pack, unpack
    from tests.meshnode.evaluation.mesh import as_mesh, mesh_of

    url, run_id, asked, count, hang_from = sys.argv[1:]
    log = os.open(asked, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def program(inputs):  # what a model server would count: each request, as it comes
        os.write(log, b"%d\\n" % inputs["n"])
        return {"answer": str(inputs["n"])}

    def told(row):
        print(row.index, flush=True)

    async def main():
        runs = open_runs(url)
        run = run_id if runs.list_runs() else None
        mesh, nodes = mesh_of(2, program, slots=4, delay_s=0.001)

        async def answer(task):  # as if some were slow, so that this process is killed before it is through
            if unpack(task.example)["n"] >= int(hang_from):
                await asyncio.Event().wait()
            return await nodes[0].run(task)

        for node in nodes:
            node.answer = answer
        examples = [{"n": n, "answer": str(n)} for n in range(int(count))]
        result = await evaluate(as_mesh(mesh), "qa", examples, on_row=told, run=run, runs=runs, name=run_id)
        print("score", result.score, flush=True)
        runs.close()

    asyncio.run(main())
    """
)


@pytest.mark.parametrize("kind", ["sqlite", "files"])
@pytest.mark.slow
def test_killed_coordinator_resumes_without_repeating_finished_examples(kind: str, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/r.db" if kind == "sqlite" else f"file://{tmp_path}/r"
    call_log = tmp_path / "asked"
    ended: list[tuple[set[int], Counter[int]]] = []  # rows reported by each killed coordinator, and all requests
    for kill_after in (50, 150, None):
        command = [sys.executable, "-c", COORDINATOR, url, "mine", str(call_log), "400", "300" if kill_after else "400"]
        coordinator = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT)
        assert coordinator.stdout is not None
        lines: list[str] = []
        for line in coordinator.stdout:
            lines.append(line)
            if len(lines) == kill_after:
                os.kill(coordinator.pid, signal.SIGKILL)
        coordinator.wait(60)
        coordinator.stdout.close()
        reported = {int(line) for line in lines if line.strip().isdecimal()}
        ended.append((reported, Counter(int(n) for n in call_log.read_text().split())))
    assert lines[-1].strip() == "score 100.0"
    requests = ended[-1][1]
    assert set(requests) == set(range(400))
    for reported, requests_at_kill in ended[:-1]:
        assert 50 <= len(reported) < 400, "it was killed in mid-run"
        assert all(requests[n] == requests_at_kill[n] for n in reported), "reported rows are never run again"
    # In-flight and uncommitted examples are repeated; how many depends on disk speed.
    assert sum(requests.values()) < 3 * 300


async def test_evaluation_opens_starts_and_resumes_runs_by_url_and_id(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/r.db"
    mesh, nodes = mesh_of(1, answer)
    updates: list[Progress] = []
    first = await evaluate(as_mesh(mesh), "qa", examples(5), runs=url, on_progress=updates.append)
    assert first.run
    assert {progress.run for progress in updates} == {first.run}, "known from the start, to resume by"
    assert first.to_json()["run"] == first.run
    again = await evaluate(as_mesh(mesh), "qa", examples(5), runs=url, run=first.run)
    assert again.resumed == 5
    assert max(nodes[0].seen.values()) == 1
    with pytest.raises(InvalidInput, match=f"there is no run 'yours'; recent runs: {first.run}"):
        await evaluate(as_mesh(mesh), "qa", examples(5), runs=url, run="yours")


async def test_resume_uses_the_default_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MESHNODE_RUNS", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    mesh, _ = mesh_of(1, answer)
    first = await evaluate(as_mesh(mesh), "qa", examples(5), runs=default_url())
    assert (tmp_path / "meshnode" / "runs.db").exists()
    assert (await evaluate(as_mesh(mesh), "qa", examples(5), run=first.run)).resumed == 5
    monkeypatch.setenv("MESHNODE_RUNS", f"file://{tmp_path}/elsewhere")
    with pytest.raises(InvalidInput, match="recent runs: none yet"):
        await evaluate(as_mesh(mesh), "qa", examples(5), run=first.run)


async def test_custom_journal_gets_rows_and_the_result() -> None:
    class Custom:
        run_id = "custom"
        added: ClassVar[list[tuple[Row, bytes]]] = []

        async def rows(self) -> Any:
            for row in sorted(self.added, key=lambda one: one[0].index):
                yield row

        def add(self, row: Row, digest: bytes, written: Any) -> None:
            self.added.append((row, digest))
            written(None)

        async def close(self, result: EvaluationResult | None) -> None:
            self.result = result

    mesh, _ = mesh_of(1, answer)
    first = await evaluate(as_mesh(mesh), "qa", examples(3), run=(journal := Custom()), keep=True)
    assert first.run == journal.result.run == "custom"
    assert (await evaluate(as_mesh(mesh), "qa", examples(5), run=journal)).resumed == 3


async def test_run_cancelled_while_it_is_created_is_not_left_running(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    create, began, proceed = runs.create_run, threading.Event(), threading.Event()

    def create_slowly(*args: Any, **options: Any) -> Any:
        began.set()
        assert proceed.wait(60)
        return create(*args, **options)

    monkeypatch.setattr(runs, "create_run", create_slowly)
    work = asyncio.ensure_future(evaluate(as_mesh(mesh_of(1, answer)[0]), "qa", examples(3), runs=runs))
    await until(began.is_set)
    work.cancel()
    proceed.set()
    await asyncio.wait([work])
    assert [run.state for run in runs.list_runs()] == ["failed"]


async def test_rows_of_nodes_long_gone_keep_their_name(runs: Runs) -> None:
    here = Node("here", {"qa": answer}, 2)
    await evaluate(
        as_mesh(MeshStandIn(client())),
        "qa",
        examples(4),
        local=here.take,
        runs=runs,
        name="mine",
    )
    mesh, _ = mesh_of(1, answer)
    result = await evaluate(as_mesh(mesh), "qa", examples(6), run="mine", runs=runs)
    assert result.nodes == {"client": 4, "n0": 2}


async def test_stored_row_includes_its_inputs_and_duration(runs: Runs) -> None:
    mesh, _ = mesh_of(2, answer)
    result = await evaluate(mesh, "qa", examples(5), metric="exact", runs=runs)
    assert result.run is not None
    stored = [to_stored_row(finished) for finished in runs.load_finished(result.run)]
    assert [row.example for row in stored] == examples(5)
    assert [row.prediction and row.prediction["answer"] for row in stored] == ["0", "2", "4", None, "8"]
    assert stored[3].error is not None
    assert "no answer to 3" in stored[3].error.message
    assert all(time.time() - 60 < row.at <= time.time() for row in stored)


def test_row_from_the_first_release_is_readable() -> None:
    # [prediction, node, error], as that release packed it.
    outcome = msgspec.msgpack.encode([pack({"answer": "x"}), "node-1", ["ValueError", "no", "…"]])
    stored = to_stored_row(Finished(3, b"d", 0.5, True, outcome))
    assert (stored.index, stored.score, stored.prediction, stored.node) == (3, 0.5, {"answer": "x"}, "node-1")
    assert stored.error == TaskError("ValueError", "no", "…")
    assert stored.example is None


async def test_explicitly_saved_run_records_its_owner(tmp_path: Path) -> None:
    mesh, _ = mesh_of(1, answer)
    url = f"sqlite:///{tmp_path}/r.db"
    result = await evaluate(as_mesh(mesh), "qa", examples(2), runs=url)
    with runs_of.load(result.run or "", runs=url) as run:
        assert "@" in run.settings["by"]
