"""`demos.select`, `optimize` and `Optimize` follow the same rules for real DSPy programs; see `own_programs`."""

import json

import pytest

import meshnode
from meshnode.core.run_warnings import listen_for_warnings
from meshnode.errors import InvalidInput, MeshError
from meshnode.optimization import request as optimization_request
from meshnode.optimization.demos import request as selection_request
from meshnode.programs.dspy_state import demos_by_predictor
from tests.meshnode.nodes import Nodes
from tests.meshnode.optimization import own_programs
from tests.meshnode.optimization.own_programs import Tagger, app, tickets
from tests.support.waiting import until

pytestmark = [pytest.mark.xdist_group("own programs"), pytest.mark.filterwarnings("ignore::Warning")]

ROWS = tickets(20)
LABELS = {row["text"]: row["tags"] for row in ROWS}
every_search = pytest.mark.parametrize("how", ["select", "optimize", "Optimize"])


@pytest.fixture(scope="module")
def server():
    started = Tagger()
    yield started
    started.close()


@pytest.fixture(scope="module")
def mesh(server):
    models = {"small": {"base": server.base, "price_input": 1, "price_output": 3}}
    with meshnode.connect(app=app, models=models) as connected:
        yield connected


@pytest.fixture
def demos_of(mesh, server):
    """Return a function that runs a search, and returns the demos of each predictor."""
    import dspy

    from meshnode.dspy import Optimize

    def search(how, program, **options):
        module = getattr(own_programs, program)()
        names = [name for name, _ in module.named_predictors()]
        if how == "select":
            return demos_by_predictor(
                mesh.demos.select(program, ROWS, k="auto", metric="overlap", **options).demos, names
            )
        if how == "optimize":
            found = mesh.optimize(program, ROWS, max_demos="auto", metric="overlap", keep=False, **options)
            return demos_by_predictor(found.state["demos"], names)
        examples = [dspy.Example(row).with_inputs("text") for row in ROWS]
        lm = dspy.LM("openai/small", api_base=server.base, api_key="none", model_type="chat", cache=False)
        with dspy.context(lm=lm):
            best = Optimize(own_programs.overlap, max_demos="auto").compile(module, trainset=examples)
        return {name: one.dump_state()["demos"] for name, one in best.named_predictors()}

    return search


@pytest.mark.sweep
@every_search
def test_half_right_runs_replace_no_label_and_unread_columns_are_not_saved(demos_of, how):
    [demos] = demos_of(how, "tag").values()
    assert demos
    assert demos == [{"text": demo["text"], "tags": LABELS[demo["text"]]} for demo in demos]


@pytest.mark.sweep
@every_search
def test_long_half_right_runs_teach_the_first_step_and_keep_the_label(demos_of, how):
    demos = demos_of(how, "rag")
    assert any(demo.get("query") == "sharp" for demo in demos["search"])
    assert any("found" in demo for demo in demos["respond.predict"])
    assert all(demo["tags"] == LABELS[demo["text"]] for demo in demos["respond.predict"])
    assert "wrong thought" not in json.dumps(demos)
    assert "example.org" not in json.dumps(demos)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["select", "optimize"])
def test_a_threshold_lets_a_half_right_run_replace_the_label(demos_of, how):
    demos = demos_of(how, "rag", threshold=0.5)["respond.predict"]
    assert any(len(demo["tags"]) == 1 and "a wrong thought" in demo.values() for demo in demos)


@pytest.mark.slow
def test_the_nearest_examples_have_no_unread_columns(mesh):
    found = mesh.optimize("tag", ROWS, metric="overlap", retrieve=True, max_trials=3, keep=False)
    assert "mesh_nearest" in found.trials[2].candidate.state["demos"]
    assert "example.org" not in json.dumps([trial.candidate.state for trial in found.trials])


def test_the_price_of_1000_calls_leaves_out_the_judge_and_the_spending_does_not(mesh):
    def prices(metric):
        [size, *_] = mesh.demos.select("tag", ROWS[:6], k="auto", metric=metric).sizes
        found = mesh.optimize("tag", ROWS[:6], max_trials=1, metric=metric)
        return [size.prompt_tokens, size.usd_per_1000, found.trials[0].usd_per_1000], found.trials[0].cost_usd

    alone, alone_usd = prices("overlap")
    judged, judged_usd = prices("judged")
    assert judged == pytest.approx(alone)
    assert judged_usd > 20 * alone_usd > 0


@pytest.mark.slow
def test_cached_rows_do_not_lower_the_price_of_1000_calls(server):
    import dspy

    from meshnode.dspy import Optimize

    examples = [dspy.Example(row).with_inputs("text") for row in ROWS]
    lm = dspy.LM("openai/gpt-4o-mini", api_base=server.base, api_key="none", model_type="chat")
    optimizer = Optimize(own_programs.overlap, max_trials=1)
    with dspy.context(lm=lm):
        first, second = (
            optimizer.compile(own_programs.tag(), trainset=examples[:2], valset=examples[2:end]) for end in (6, 10)
        )
    assert second.report.spent_usd == pytest.approx(first.report.spent_usd), "half of its rows are cached"
    assert second.report.usd_per_1000 == pytest.approx(first.report.usd_per_1000)


@pytest.mark.slow
async def test_a_client_with_the_only_copy_of_the_app_knows_its_predictors(server):
    nodes = Nodes("lan")
    try:
        await nodes.start("a", models={"small": {"base": server.base}})
        client = await nodes.start("b", app=app, role="client")
        await until(lambda: len(client.members()) == 2)
        found = await client.optimize("tag", ROWS, max_demos="auto", metric="overlap", keep=False)
    finally:
        await nodes.close()
    assert found.state["demos"][0].keys() == {"text", "tags"}
    assert found.trials[0].candidate.saved_program is not None


@pytest.mark.slow
def test_a_misnamed_label_column_is_reported(mesh):
    rows = [{"text": row["text"], "answer": row["tags"]} for row in ROWS[:4]]
    with listen_for_warnings((seen := []).append, ()), pytest.raises(MeshError):
        mesh.demos.select("tag", rows, k="auto", metric="overlap")
    assert "--map tags=COLUMN" in str(seen)


def test_a_program_without_predictors_is_told_so_before_any_request(mesh, server):
    server.prompts.clear()
    for search in (mesh.demos.select, mesh.optimize):
        with pytest.raises(InvalidInput, match=r"'inline' has no predictor .* `__init__`"):
            search("inline", ROWS, metric="overlap")
    assert not server.prompts


@pytest.mark.slow
def test_runs_of_search_version_6_resume_by_their_own_rules(mesh, server, monkeypatch):
    rows = [{**row, "text": form.format(row["text"])} for row in tickets(24) for form in ("{}", "{} ")]

    def select(**options):
        return mesh.demos.select("tag", rows, k="auto", metric="overlap", **options)

    def optimize(**options):
        return mesh.optimize("tag", rows, max_demos="auto", metric="overlap", **options)

    with monkeypatch.context() as patch:
        patch.setattr(selection_request, "SEARCH_VERSION", 6)
        patch.setattr(optimization_request, "SEARCH_VERSION", 6)
        chosen = select()
        found = optimize()
    server.prompts.clear()
    assert "email" in found.state["demos"][0]
    assert select(run=chosen.run).held_out == chosen.held_out
    assert optimize(run=found.run).state == found.state
    assert not server.prompts
