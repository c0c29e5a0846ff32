"""`demos select`, `optimize` and `Optimize` are one search, with one set of options."""

import json

import httpx
import pytest

import meshnode
from meshnode.core.host.node_registry import registered
from meshnode.optimization import request as optimization
from meshnode.optimization.demo_fields import DemoFields
from meshnode.optimization.demos import selection_run
from meshnode.optimization.pipeline.read import Data, Sets
from meshnode.optimization.pipeline.split_by_inputs import Inputs
from meshnode.optimization.pipeline.split_earlier import set_test_aside
from meshnode.optimization.search_versions import RULES
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.optimization.compiled_programs import compiled, demos_of, shown
from tests.meshnode.optimization.imitator import Imitator, app, tickets
from tests.support.waiting import until

pytestmark = [pytest.mark.xdist_group("one search"), pytest.mark.filterwarnings("ignore::Warning")]


@pytest.fixture(scope="module")
def model():
    started = Imitator()
    yield started
    started.close()


@pytest.fixture(scope="module")
def mesh(model):
    with meshnode.connect(app=app, models={"small": {"base": model.base}}) as connected:
        yield connected


@pytest.fixture
def divisions(monkeypatch):
    """The tickets of the scoring set, the demo source and the test of each search."""
    found = []
    split = optimization.split

    def record(*arguments):
        division = split(*arguments)
        found.append([[one["ticket"] for one in examples] for examples in division[:3]])
        return division

    monkeypatch.setattr(optimization, "split", record)
    monkeypatch.setattr(selection_run, "split", record)
    return found


@pytest.mark.parametrize(
    ("program", "count", "seed"), [("plain", 60, 0), ("plain", 170, 5), ("reasoned", 60, 1), ("stepped", 44, 2)]
)
def test_all_entry_points_choose_the_same_demos(mesh, model, divisions, program, count, seed):
    rows = tickets(count)
    selected = mesh.demos.select(program, rows, k="auto", seed=seed)
    optimized = mesh.optimize(program, rows, max_demos="auto", seed=seed)
    best = compiled(model, program, rows, max_demos="auto", seed=seed)
    assert divisions == [divisions[0]] * 3
    assert len(selected.demos) >= 12
    assert shown(program, selected.state) == shown(program, optimized.state) == demos_of(best)
    assert selected.held_out == optimized.held_out == best.report.held_out


def test_a_fixed_number_of_demos_has_the_same_splits(mesh, model, divisions):
    rows = tickets(48, topics=3)
    mesh.demos.select("plain", rows, k=3, seed=2, runs=20)
    mesh.optimize("plain", rows, max_demos=3, seed=2, max_trials=2)
    compiled(model, "plain", rows, max_demos=3, seed=2, max_trials=2)
    (scored, train, tested), optimized, scripted = divisions
    assert optimized == scripted
    assert [scored, train, tested] == [*optimized[:2], optimized[2][:12]], "a selection tests on at most a quarter"
    assert all(optimized)


def test_columns_may_differ_in_letter_case(mesh):
    rows = tickets(24, topics=3)
    titled = [{name.title(): value for name, value in row.items()} for row in rows]
    wanted = mesh.optimize("plain", rows, max_demos="auto")
    assert wanted.score == 100
    assert mesh.optimize("plain", titled, max_demos="auto").state == wanted.state
    assert mesh.demos.select("plain", titled, k="auto").demos == wanted.state["demos"]


@pytest.fixture
async def node(nodes, model, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    nodes.gossip_profile = "lan"
    started = await nodes.start("a", app=app, models={"small": {"base": model.base}}, workers=1, http=True)
    with registered(started.ready, started.token):
        yield started


async def test_http_takes_every_option_of_a_selection_but_no_path(node, tmp_path):
    body = {"program": "plain", "train": tickets(12, topics=2), "k": 2}
    async with httpx.AsyncClient(headers={"authorization": f"Bearer {node.token}"}, timeout=60) as client:
        url = f"http://{node.ready['http']}/demos"
        response = await client.post(
            url, json=body | {"threshold": 1, "runs": 20, "labelled": 4, "weights": {"cost": 1}}
        )
        assert len(response.json()["demos"]) == 2
        (tmp_path / "rows.json").write_text(json.dumps(tickets(12)))
        for name in ("train", "val", "test", "base", "state", "store"):
            response = await client.post(url, json=body | {name: str(tmp_path / "rows.json")})
            assert response.status_code == 400, name


@pytest.mark.slow
@pytest.mark.parametrize("search", ["demos select plain dev.json -k auto", "optimize plain dev.json --demos auto"])
async def test_the_commands_take_several_files_and_start_from_a_run(node, tmp_path, search):
    files = {"dev": tickets(12, 100, 4), "first": tickets(2, 0, 4), "second": tickets(2, 2, 4)}
    files |= {"test": tickets(6, 200, 4), "more": tickets(5, 300, 4)}
    for name, rows in files.items():
        (tmp_path / f"{name}.json").write_text(json.dumps(rows))
    line = f"{search} --metric exact --train first.json --train second.json --test test.json --test more.json"
    run = CommandLine(tmp_path).run
    first = await run(*line.split(), "--name", "first")
    assert "11 test examples" in first.out
    assert "+100.00 over" in first.out
    assert "digest" not in first.out
    shown = await run("runs", "show", "first")
    assert ("digest" in shown.out) == search.startswith("demos")
    again = await run(*line.split(), "--base", "first", "--json")
    assert again.json["held_out"]["base_score"] == 100


@pytest.mark.slow
async def test_a_vote_and_detached_runs_give_the_same_answer_on_a_large_file(node, nodes, model, tmp_path):
    await nodes.start("b", app=app, models={"small": {"base": model.base}}, workers=1)
    await until(lambda: sum("plain" in one.programs for one in node.mesh.members()) == 2, "both to offer the program")
    path = tmp_path / "data.json"
    path.write_text(json.dumps(tickets(7000)))
    options = {"seed": 3, "test": tickets(12, 7000)}
    voted = await node.demos.select("plain", path, k="auto", **options)
    assert (voted.decided, len(voted.demos)) == ("mesh", 16)
    selection = await node.detached.select_demos("plain", path, k="auto", **options)
    assert (await selection.wait()).demos == voted.demos
    optimized = await node.detached.optimize("plain", path, max_demos="auto", **options)
    assert (await optimized.wait()).state["demos"] == voted.demos


def test_all_entry_points_name_a_rare_label_that_gets_no_demo(mesh, model):
    rows = tickets(300, topics=4) + [one | {"answer": "fraud"} for one in tickets(4, start=300, topics=4)]
    selected = mesh.demos.select("plain", rows, k="auto")
    optimized = mesh.optimize("plain", rows, max_demos="auto")
    for result in (selected, optimized, compiled(model, "plain", rows, max_demos="auto").report):
        assert "the demos lack 1 of the 5 values of 'answer' ('fraud')" in " ".join(result.warnings)


@pytest.mark.parametrize(("count", "tested"), [(60, 15), (2000, 256)])
def test_a_stored_selection_of_version_7_keeps_its_test_set(count, tested):
    data = Data(Sets(tickets(count)), Inputs(["ticket"]), DemoFields(), {}, ())
    assert len(set_test_aside(data, 0.25, {}, RULES[7]).test) == tested


def test_demos_that_dspy_would_ignore_are_refused(mesh):
    rows = [{"ticket": one["ticket"], "team": one["answer"]} for one in tickets(12)]
    with pytest.raises(meshnode.InvalidInput, match="no demo would reach the model"):
        mesh.optimize("plain", rows, metric=lambda example, prediction: example["team"] == prediction["answer"])
