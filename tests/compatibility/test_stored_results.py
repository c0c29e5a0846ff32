"""A release's state format 7 and result files open whole, and its demo selections resume or are reused."""

import json

import dspy
import pytest
from click.testing import CliRunner

import meshnode.dspy
from consensus.machines.formats import RELEASES as RELEASED
from meshnode.cli.optimize.demos import demos
from meshnode.evaluation.state_loading import state_as_object
from tests.compatibility.releases import RELEASES, copy_of
from tests.compatibility.results_store import APP, EXAMPLES, OPTIONS, RESULT_FILES, host_in, state_of
from tests.compatibility.scripts_store import results_of

pytestmark = [pytest.mark.parametrize("release", RELEASES[RELEASES.index("38d8a14") :]), pytest.mark.sweep]


@pytest.fixture
def folder(release, tmp_path, monkeypatch):
    folder = copy_of(release, "results", "sqlite", tmp_path)
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{folder}/runs.db")
    return folder


@pytest.fixture
def expected(folder):
    return json.loads((folder / "told.json").read_text())


@pytest.mark.parametrize("name", RESULT_FILES)
def test_a_result_file_loads_in_dspy_and_as_a_state(folder, expected, name):
    app = {}
    exec(APP, app)
    plain = app["module"]()
    plain.load(folder / name)
    loaded = meshnode.dspy.load(app["module"](), state_as_object(folder / name))
    assert len(expected["files"][name]) == 2
    for program in (plain, loaded):
        assert [dict(one) for one in program.predict.demos] == expected["files"][name]
        assert program(question="abc") == dspy.Prediction(answer="ABC")


def test_the_file_of_a_selection_verifies_and_is_shown(folder):
    verified, shown = (CliRunner().invoke(demos, [one, str(folder / "selected.json")]) for one in ("verify", "show"))
    assert verified.output.startswith("the proof is valid: 2 demos")
    assert shown.output.count('"question"') == 2


async def test_the_state_is_whole_and_stopped_selections_resume(folder, expected, tmp_path):
    async with host_in(folder, tmp_path) as node:
        assert await state_of(node) == expected["state"] | {"format": RELEASED}  # the app is pushed again

        before, after = expected["stopped"]["commitments"], expected["stopped"]["decided"]
        undecided = await node.demos.select("upper", EXAMPLES, run=before["run"], **OPTIONS)
        decided = await node.demos.select("upper", EXAMPLES, run=after["run"], **OPTIONS)
        assert decided.round_id == after["round_id"]

        paused = await node.detached.get("paused")
        await paused.resume(budget_usd=50)
        for chosen in (undecided, decided, await paused.wait(120)):
            assert (chosen.decided, len(chosen.demos), chosen.held_out.difference) == ("mesh", 2, 100)


@pytest.mark.real_workers
async def test_a_job_gets_its_stored_selection_when_it_is_reused_or_resumed(folder, expected, tmp_path):
    [first] = expected["results"]
    assert first.endswith(" selected")
    reused = first.replace(" selected", " reused")
    # On another port, the model would count as another one, for which a job selects again.
    async with host_in(folder, tmp_path, has_model=False) as node:
        await node.variables.set("may_succeed", True)
        # The selection comes first here, when the job's client has not read the shared state yet.
        script = tmp_path / "project" / "job.py"
        script.write_text(script.read_text().replace("may_succeed = mesh", "may_succeed = True  # mesh"))
        second = await node.jobs.submit(["job.py"], folder=tmp_path / "project", reuse="job")
        assert await results_of(second) == [reused]
        job = await node.jobs.get("job")
        await job.resume()
        assert await results_of(job) == [first, reused]
