"""Both searches give a tested result on far more examples than their budget covers."""

import re

import pytest

import meshnode
from meshnode.optimization.pipeline import split
from tests.meshnode.integrations.dspy.model import Model
from tests.meshnode.optimization.topics import answer, rows

app = meshnode.App()
DATA = rows(1200, 4)


@app.program("paid")
def paid():
    def run(inputs, session, state=None):
        demos = (state or {}).get("demos", ())
        session.models.chat("m", " ".join(one["text"] for one in (*demos, inputs)), max_tokens=1)
        return answer(inputs, demos)

    return run


@app.program("qa")
def qa():
    import dspy

    program = dspy.Predict("question -> answer")
    program.lm = dspy.LM("mesh/m", max_tokens=1, cache=False)
    return program


@pytest.fixture(scope="module")
def running():
    """A run costs about 0.0002 USD, and as much again for each demo."""
    model = Model()
    with meshnode.connect(app=app, models={"m": {"base": model.base, "price_input": 10, "price_output": 0}}) as mesh:
        yield mesh, model
    model.close()


@pytest.mark.sweep
@pytest.mark.parametrize("options", [{"strategy": "bootstrap"}, {"race": False}, {"retrieve": True}])
def test_an_optimization_scores_a_sample_and_keeps_it_when_resumed(running, tmp_path, options):
    mesh, model = running
    options = {**options, "max_demos": 4, "max_trials": 3, "runs": f"sqlite:///{tmp_path}/db"}
    found = mesh.optimize("paid", DATA, budget_usd=0.1, **options)
    assert (found.score, found.held_out.score, found.held_out.established) == (100, 100, True)
    assert found.trials[0].examples == found.trials[found.best].examples == found.examples < 100
    assert f"scored on {found.examples} of" in found.warnings[0]
    again = mesh.optimize("paid", DATA, budget_usd=50, run=found.run, **options)
    assert (again.examples, again.trials[:2], again.held_out) == (found.examples, found.trials[:2], found.held_out)
    before = model.total
    assert mesh.optimize("paid", DATA, run=found.run, **options).trials == again.trials
    assert model.total == before


def test_without_a_budget_only_a_given_scoring_set_is_used_whole(running, monkeypatch):
    monkeypatch.setattr(split, "MAX_SCORED", 10)
    options = {"max_trials": 1, "test_share": 0, "keep": False}
    assert running[0].optimize("paid", DATA[:40], **options).examples == 10
    assert running[0].optimize("paid", DATA[:20], train=DATA[20:40], **options).examples == 20


@pytest.mark.slow
def test_a_selection_uses_a_sample_and_keeps_it_when_resumed(running, tmp_path):
    mesh, model = running
    options = {"k": 4, "store": f"sqlite:///{tmp_path}/db"}
    chosen = mesh.demos.select("paid", DATA, budget_usd=0.15, **options)
    assert (len(chosen.demos), chosen.held_out.score) == (4, 100)
    assert "to fit the budget" in chosen.warning
    before = model.total
    assert mesh.demos.select("paid", DATA, budget_usd=50, run=chosen.run, **options).held_out == chosen.held_out
    assert model.total == before


@pytest.mark.slow
def test_a_selection_refuses_too_small_a_budget_and_names_a_sufficient_one(running, tmp_path):
    (mesh, model), runs = running, []
    options, before = {"k": 4, "seed": 1, "store": f"sqlite:///{tmp_path}/db"}, model.total
    with pytest.raises(meshnode.BudgetUsedUp, match=r"0\.02 USD is too small to select 4 demos") as refused:
        mesh.demos.select("paid", DATA, budget_usd=0.02, on_run=runs.append, **options)
    assert model.total - before == 4
    enough_usd = float(re.search(r"([\d.]+) USD is enough", str(refused.value))[1])
    chosen = mesh.demos.select("paid", DATA, budget_usd=enough_usd, run=runs[0], **options)
    assert (len(chosen.demos), chosen.held_out.score) == (4, 100)


@pytest.mark.slow
def test_a_selection_fits_the_budget_of_its_session(running):
    import dspy

    mesh, train = running[0], [dspy.Example(question=f"q{n}", answer="a0").with_inputs("question") for n in range(1200)]
    with mesh.session(run="small", budget_usd=2):
        best = mesh.DemoConsensus(metric="exact", k=2).compile(mesh.remote("qa"), trainset=train)
    assert "to fit the budget" in best.demo_selection.warning
    assert best.demo_selection.held_out is not None
    with mesh.session(run="direct", budget_usd=0.15):
        assert "to fit the budget" in mesh.demos.select("paid", DATA, k=4).warning
