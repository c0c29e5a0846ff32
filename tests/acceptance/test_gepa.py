"""A detached GEPA search on a DSPy program survives its owner, pays for no finished request twice, and is promoted."""

import json

import pytest

from meshnode.cluster.security.user_key import user_key_file
from tests.e2e.conftest import cluster as cluster
from tests.e2e.conftest import get
from tests.meshnode.optimization.reflective.model import Dictionary, words
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(900)

APP = "tests.meshnode.optimization.reflective.app:app"
WIDTH = 3


def test_a_takeover_repeats_only_the_requests_in_flight(cluster, request):
    folder, model = cluster.folder, Dictionary()
    request.addfinalizer(model.close)
    request.addfinalizer(model.opened.set)
    priced = f'base = "{model.base}"\nprice_input = 0\nprice_output = 1000\n'
    (folder / "models.toml").write_text(f"[models.small]\n{priced}[models.big]\n{priced}")
    (folder / "data.jsonl").write_text("".join(json.dumps(one) + "\n" for one in words(64, kinds=4)))
    cluster.environment["MESHNODE_KEY_FILE"] = str(user_key_file())  # each home would have its own
    for name in "abc":
        home = folder / f"home-{name}"
        home.mkdir()
        cluster.environment |= {"HOME": str(home), "XDG_STATE_HOME": str(home), "DSPY_CACHEDIR": str(home)}
        cluster.environment |= {"MESHNODE_RUNS": "", "LITELLM_LOCAL_MODEL_COST_MAP": "true"}
        seeds = [node.seed for node in cluster.nodes[:1]]
        cluster.start(name, *seeds, app=APP, arguments=("--workers=1", f"--models={folder}/models.toml"))
    nodes = dict(zip("abc", cluster.nodes, strict=True))
    cluster.wait_for_voters(*cluster.nodes)
    line = ("optimize", "two_predictors", f"{folder}/data.jsonl", "--metric=by_step", "--strategy=gepa", "--demos=0")
    line += ("--reflection-model=big", f"--option=width={WIDTH}", "--option=max_tokens=1", "--budget-usd=5")

    attached = cluster.json(*line, "--node=a")
    assert attached["held_out"]["score"] == 100 > attached["held_out"]["base_score"]
    assert attached["state"]["instructions"] == {
        "shorten": " ".join(f"word{n} means stem{n}." for n in range(4)),
        "define": " ".join(f"stem{n} means sense{n}." for n in range(4)),
    }
    assert "Shorten it. word0 means stem0." in model.reflections[0], "it starts from the program's own instructions"
    assert "`new_instruction`" in model.reflections[0], "DSPy's proposer asks for that field"
    needed = model.requests.copy()

    model.requests.clear()
    model.reflections.clear()
    model.gate = WIDTH  # the first step finishes
    run = cluster.json(*line, "--node=a", "--detach")["run"]
    wait_until(lambda: len(model.reflections) == 2 * WIDTH, "the reflections of the second step")
    nodes.pop(get(nodes["a"].http, f"/detached-runs/{run}")["owner"]).kill()
    model.opened.set()

    survivor = f"--node={min(nodes)}"
    detached = cluster.json("runs", "wait", run, survivor)
    assert [(one["score"], one.get("instructions")) for one in detached["trials"]] == [
        (one["score"], one.get("instructions")) for one in attached["trials"]
    ]
    assert model.requests == {"small": needed["small"], "big": needed["big"] + WIDTH}

    assert cluster.json("promote", "two_predictors", run, survivor)["version"] == 1
    served = cluster.meshnode("run", "two_predictors", "--input", '{"word": "word3"}', survivor).stdout
    assert json.loads(served)["prediction"] == {"stem": "stem3", "answer": "sense3"}
