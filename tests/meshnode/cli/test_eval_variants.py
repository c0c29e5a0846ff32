"""Which state a run measures: repeated --state, the promoted state, and an optimization's best trial."""

import json

import click
import pytest

import meshnode as package
import meshnode.runs
from meshnode.cli.evaluate.command import evaluate
from meshnode.cli.evaluate.variants import print_variants
from meshnode.cli.optimize.command import optimize
from meshnode.cli.runs import control as run_control
from meshnode.cli.runs.rescore import rescore
from meshnode.cli.runs.rows import print_comparison
from meshnode.core.host.node_registry import registered
from meshnode.server import run_queries
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.nodes import Nodes

EXAMPLES = [{"n": n, "answer": answer} for n, answer in enumerate(("yes", "yes", "yes", "no"))]


def answer(inputs, state=None):
    return {"answer": (state or {}).get("instructions", "built")}


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{tmp_path}/runs.db")
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    app = package.App()  # not at module level, so that the workers are threads
    app.program("qa")(lambda: answer)
    nodes = Nodes("lan")
    yield await nodes.start("a", app=app, workers=1, http=True)
    await nodes.close()


async def test_each_state_gets_a_run_and_overrides_the_promoted_one(node, tmp_path):
    await node.programs.promote("qa", {"instructions": "yes"})
    (tmp_path / "dev.jsonl").write_text("".join(json.dumps(example) + "\n" for example in EXAMPLES))
    (tmp_path / "no.json").write_text('{"instructions": "no"}')
    (tmp_path / "none.json").write_text("{}")

    async def evaluated(flags):
        line = f"eval qa dev.jsonl --metric exact --json {flags}"
        done = await CommandLine(tmp_path).run(*line.split())
        assert done.code == 0, done.err
        return done.json

    with registered(node.ready, node.token):
        compared = (await evaluated("--state no.json --state none.json --name trial"))["runs"]
        promoted = await evaluated("")
    assert [(run["variant"], run["score"]) for run in compared] == [("no", 25), ("none", 0)]
    with meshnode.runs.load("trial-no") as explicit, meshnode.runs.load(promoted["run"]) as default:
        assert (explicit.run_id, explicit.state) == (compared[0]["run"], {"instructions": "no"})
        assert "promotion" not in explicit.settings
        assert (default.score, default.state, default.settings["promotion"]) == (75, {"instructions": "yes"}, 1)


@pytest.mark.slow
async def test_race_drops_the_trailing_state_whose_run_can_be_resumed(node, tmp_path, capsys):
    examples = [{"n": n, "answer": "yes" if n >= 30 else "no"} for n in range(300)]  # sorted by label
    (tmp_path / "dev.jsonl").write_text("".join(json.dumps(example) + "\n" for example in examples))
    for word in ("no", "yes"):
        (tmp_path / f"{word}.json").write_text(json.dumps({"instructions": word}))
    line = ("eval", "qa", "dev.jsonl", "--metric=exact", "--state=no.json", "--race")
    store = {"MESHNODE_RUNS": f"sqlite:///{tmp_path}/runs.db"}
    with registered(node.ready, node.token):
        done = await CommandLine(tmp_path).run(*line, "--state=yes.json", "--fail-under=85", "--json", **store)
    assert done.code == 0, done.err
    dropped, winner = done.json["runs"]
    assert (winner["score"], winner["examples"], "dropped" in winner) == (90, 300, False)
    assert dropped["dropped"] is True
    assert dropped["examples"] < 150
    assert "dropped no after" in done.err
    print_variants([(run["variant"], run) for run in done.json["runs"]], as_json=False)
    assert f"{dropped['examples']}, dropped" in capsys.readouterr().out
    resumed = await node.evaluate("qa", examples, state={"instructions": "no"}, run=dropped["run"])
    assert resumed.score == 10
    assert resumed.resumed >= dropped["examples"]


async def test_a_resumed_evaluation_ignores_later_promotions(node):
    unpromoted = await node.evaluate("qa", EXAMPLES[:1])
    await node.programs.promote("qa", {"instructions": "yes"})
    promoted = await node.evaluate("qa", EXAMPLES[:1])
    await node.programs.promote("qa", {"instructions": "no"})
    assert [(await node.evaluate("qa", EXAMPLES, run=one.run)).score for one in (unpromoted, promoted)] == [0, 75]


async def test_an_optimization_is_compared_by_its_best_trial(node, capsys):
    base = await node.evaluate("qa", EXAMPLES)
    found = await node.optimize("qa", EXAMPLES, instructions=["yes"], max_demos=0, max_trials=2)
    assert (found.base_score, found.score, found.best) == (0, 75, 1)
    with meshnode.runs.load(base.run) as before, meshnode.runs.load(found.run) as after:
        print_comparison(before, after, 1)
    assert ["built", "yes"] in [line.split()[-2:] for line in capsys.readouterr().out.splitlines()]
    shown = run_queries.beside({"run": base.run, "other": found.run})
    assert (shown["after"], shown["better"], shown["trials"]) == (75, 3, [0, 1])


@pytest.mark.parametrize("budget", ["nan", "inf", "0"])
@pytest.mark.parametrize("command", [evaluate, optimize, rescore, run_control.resume], ids=lambda one: one.name)
def test_a_budget_that_would_not_limit_spending_is_rejected(command, budget):
    with pytest.raises(click.BadParameter, match="expected dollars above 0"):
        command.make_context(command.name, ["--budget-usd", budget])
