"""A release's state format 8 opens whole, its paused runs resume, and its searches and calls are not repeated."""

import json

import pytest
from click.testing import CliRunner

from consensus.machines.formats import RELEASES as RELEASED
from meshnode.cli.optimize.demos import demos
from meshnode.cli.optimize.selection_file import read_selection
from tests.compatibility.holds_store import (
    OPTIMIZATION,
    PARTS,
    SELECTION,
    WAITERS,
    as_json,
    call_in_named_session,
    deploy_app,
    exec_upload,
    state_of,
)
from tests.compatibility.releases import RELEASES, copy_of
from tests.compatibility.results_store import EXAMPLES, host_in

pytestmark = [pytest.mark.parametrize("release", RELEASES[RELEASES.index("f899c65") :]), pytest.mark.sweep]


@pytest.fixture
def folder(release, tmp_path, monkeypatch):
    folder = copy_of(release, "holds", "sqlite", tmp_path)
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{folder}/runs.db")
    return folder


@pytest.fixture
def expected(folder):
    return json.loads((folder / "told.json").read_text())


async def test_the_state_is_whole_and_names_pass_to_their_oldest_waiters(folder, expected, tmp_path):
    async with host_in(folder, tmp_path) as node:
        assert await state_of(node) == expected["state"] | {"format": RELEASED}  # the app is pushed again
        for name in PARTS:
            for waiter in WAITERS[1:]:
                assert await node.variables.get(name, consistency="linearizable") == waiter
                await node.variables.unregister(name)
            async with node.hold(name, timeout_s=60) as session:
                assert session.token > expected["state"]["tokens"][name]


def test_the_file_of_a_selection_with_a_tolerance_verifies(folder):
    verified = CliRunner().invoke(demos, ["verify", str(folder / "selected.json")])
    assert verified.output.startswith("the proof is valid: 4 demos")
    chosen = read_selection(folder / "selected.json")
    assert (chosen.proof.format, len(chosen.proof.validators), chosen.tolerated) == (4, 4, 0)


@pytest.mark.slow
async def test_paused_runs_resume_with_their_options_and_typed_examples(folder, tmp_path):
    async with host_in(folder, tmp_path) as node:
        await deploy_app(node)
        typed = await node.detached.get("typed")
        assert len([row async for row in typed.rows()]) <= 4  # an example of each type is left
        await typed.resume()
        result = await typed.wait(120)
        assert (result.score, result.examples) == (100, 6)

        selection = await node.detached.get("selection")
        await selection.resume(budget_usd=50)
        chosen = await selection.wait(120)
        assert (chosen.decided, chosen.score) == ("mesh", 100)
        assert len(chosen.sizes) > 1

        optimization = await node.detached.get("optimization")
        await optimization.resume(budget_usd=50)
        best = await optimization.wait(120)
        assert best.score == 100
        assert best.kinds.keys() == {"no demos", "3 demos"}  # the sizes that fit its first budget


@pytest.mark.slow
async def test_searches_and_a_named_session_return_their_stored_results(folder, expected, tmp_path):
    for size in expected["selected"]["sizes"]:
        size.setdefault("prompt", None)  # a size that was stored without a format has kept the program's own
    async with host_in(folder, tmp_path) as node:
        await deploy_app(node)
        selected = await node.demos.select("upper", EXAMPLES, run=expected["selected"]["run"], **SELECTION)
        optimized = await node.optimize("steps", EXAMPLES, run=expected["optimized"]["run"], **OPTIMIZATION)
        for result, stored in ((selected, expected["selected"]), (optimized, expected["optimized"])):
            assert as_json({name: getattr(result, name) for name in stored}) == stored
        assert optimized.evaluated == 0
        assert any(trial.solved for trial in optimized.trials)  # the teacher's demos
        assert await call_in_named_session(node, folder, tmp_path) == "WORD 1 1"


async def test_a_request_about_an_uploaded_file_replays_without_its_server(expected, tmp_path):
    assert await exec_upload(tmp_path, expected["base"], "--reuse", "upload") == "recorded"
