"""Comparing models, repeats, truncation, judges and pushed data, with real nodes, DSPy and a browser."""

import json
import re
import subprocess
import sys
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import version

import pytest

from tests.acceptance.browser.dashboard import visit
from tests.e2e.conftest import Cluster

#: DSPy 3.4 returns only a response's text, without its upstream model or the finish reason of a cached one.
IS_TEXT_ONLY = version("dspy").startswith("3.4.")

APP = """
from pathlib import Path

import dspy
import meshnode

app = meshnode.App()
prefix = app.variable("prefix", str, "")


@app.lm
def lm():
    return dspy.LM("mesh/small", temperature=0.0, max_tokens=10)


@app.program("qa")
def qa():
    return dspy.Predict("question -> answer")


@app.program("plain")
def plain():
    def run(inputs, session):
        prompt = prefix.get() + inputs["question"]
        return {"answer": "".join(session.models.stream("small", prompt, temperature=0, max_tokens=10))}

    return run


@app.program("lookup")
def lookup():
    return lambda inputs: {"answer": Path("answer.txt").read_text()}


@app.metric("judge")
def judge(example, prediction, trace=None):
    dspy.LM("mesh/judge")(example.question + prediction.answer)
    return dspy.Prediction(score=0.5, feedback="too terse")
"""
SCRIPT = """
import sys, dspy, meshnode
from experiment import app, lm

with meshnode.connect(sys.argv[1], app=app, key_file=sys.argv[2]) as mesh:
    dspy.configure(lm=lm())
    devset = [dspy.Example(question=f"{sys.argv[3]}{n}", answer="yes").with_inputs("question") for n in range(8)]
    metric = lambda example, prediction: dspy.Prediction(score=prediction.answer == "no", feedback="seen")
    print(mesh.Evaluate(devset=devset, metric=metric, name="notebook")(mesh.remote("qa")).score)
"""

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("experiments")]


class Models(BaseHTTPRequestHandler):
    """`big` says yes. The others say no, and are cut off."""

    calls = Counter()  # noqa: RUF012 - shared by all requests
    lock = threading.Lock()

    def do_POST(self):
        raw = self.rfile.read(int(self.headers["content-length"]))
        request = json.loads(raw)
        with Models.lock:
            Models.calls[request["model"]] += 1
        text, reason = ("yes", "stop") if request["model"] == "big" else ("no", "length")
        if b"<answer>" in raw or b"## answer" in raw:  # DSPy's adapters
            text = f"<answer>{text}</answer>" if b"<answer>" in raw else f"[[ ## answer ## ]]\n{text}"
        message = {"role": "assistant", "content": text}
        choice = {"index": 0, "finish_reason": reason, "delta" if request.get("stream") else "message": message}
        usage = {"prompt_tokens": 10, "completion_tokens": 10, "total_tokens": 20}
        body = json.dumps({"model": f"{request['model']}-2026", "choices": [choice], "usage": usage})
        body = (f"data: {body}\n\ndata: [DONE]\n\n" if request.get("stream") else body).encode()
        self.send_response(200)
        self.send_header("content-type", "text/event-stream" if request.get("stream") else "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    folder = tmp_path_factory.mktemp("experiments")
    (folder / "app").mkdir()
    (folder / "app" / "experiment.py").write_text(APP)
    (folder / "dev.csv").write_text("question,answer\n" + "".join(f"q{n},yes\n" for n in range(8)))
    with ThreadingHTTPServer(("127.0.0.1", 0), Models) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        base = f'base = "http://127.0.0.1:{server.server_port}/v1"\nprice_input = 0'
        prices = {"small": 10, "big": 1000, "judge": 0}
        models = "".join(f"[models.{name}]\n{base}\nprice_output = {price}\n" for name, price in prices.items())
        (folder / "models.toml").write_text(models)
        cluster = Cluster(folder)
        cluster.environment |= {"MESHNODE_RUNS": f"sqlite:///{folder}/runs.db", "DSPY_CACHEDIR": str(folder / "cache")}
        cluster.environment["PYTHONPATH"] = f"{folder / 'app'}:{cluster.environment.get('PYTHONPATH', '')}"
        flags = ("--models", str(folder / "models.toml"), "--lm-cache", "1MiB", "--accept-apps", str(folder / "apps"))
        try:
            key = str(folder / "mesh.key")
            cluster.meshnode("keygen", "--out", key)
            cluster.start("a", app="experiment:app", arguments=(*flags, "--mesh-key", key))
            cluster.meshnode("app", "push", str(folder / "app"))
            cluster.eval = lambda program, *flags: (
                "eval",
                program,
                str(folder / "dev.csv"),
                "--metric",
                "exact",
                *flags,
            )
            yield cluster
        finally:
            cluster.close()
            server.shutdown()


@pytest.mark.parametrize("program", ["qa", "plain"])
def test_models_are_compared_without_caches_and_the_judge_keeps_its_own(mesh, program):
    mesh.json(*mesh.eval(program))  # fills the caches
    Models.calls.clear()
    flags = ("--model", "small", "--model", "big", "--limit", "6", "--metric", "judge", "--name", program)
    small, big = mesh.json(*mesh.eval(program, *flags))["runs"]
    assert Models.calls == {"small": 6, "big": 6, "judge": 12}
    assert (small["score"], small["truncated"], small["cost_usd"]) == (0, 6, 0.0006)
    assert (big["scores"], big["cost_usd"], big["interval"]) == ({"exact": 100, "judge": 50}, 0.06, [60.97, 100])
    assert "truncated" not in big
    assert big["conditions"]["models"]["big"] == [{"max_tokens": 10, "temperature": 0}]
    diff = mesh.meshnode("runs", "diff", f"{program}-small", f"{program}-big", "--node", "a").stdout
    has_upstream = re.search(r"upstream of big +\(none\), then big-2026", diff) is not None
    assert has_upstream == (program == "plain" or not IS_TEXT_ONLY)
    assert re.search(r"which is +better\nexact test +p = 0.031", diff)
    assert "too terse" in mesh.meshnode("runs", "show", f"{program}-big", "--rows").stdout


def test_a_misspelt_model_costs_nothing_and_repeats_call_the_model(mesh):
    Models.calls.clear()
    failed = mesh.meshnode(*mesh.eval("qa", "--model", "small", "--model", "bigg"), check=False)
    assert "no model 'bigg'" in failed.stderr
    assert not Models.calls
    done = mesh.meshnode(*mesh.eval("qa", "--repeat", "2"))
    assert Models.calls == {"small": 16}
    assert "8 of 8 rows had a response truncated by max_tokens" in done.stderr


def test_detached_variants_are_rescored_by_a_judge_on_the_mesh(mesh):
    flags = ("--model", "small", "--model", "big", "--limit", "3", "--detach", "--name", "night")
    assert [run["name"] for run in mesh.json(*mesh.eval("plain", *flags))["runs"]] == ["night-small", "night-big"]
    assert [mesh.json("runs", "wait", f"night-{name}")["score"] for name in ("small", "big")] == [0, 100]
    Models.calls.clear()
    result = mesh.json("runs", "rescore", "night-big", "--metric", "judge", "--metric", "f1")
    assert (result["scores"], result["examples"], Models.calls) == ({"judge": 50, "f1": 100}, 3, {"judge": 3})


def test_mesh_evaluate_stores_a_run(mesh):
    prefix = "uncached" if IS_TEXT_ONLY else "q"
    command = [sys.executable, "-c", SCRIPT, mesh.nodes[0].seed, mesh.folder / "mesh.key", prefix]
    done = subprocess.run(command, env=mesh.environment, capture_output=True, text=True, timeout=200)
    assert done.stdout.endswith("100.0\n"), done.stderr
    run = mesh.json("runs", "show", "notebook", "--node", "a")
    assert (run["program"], run["summary"]["score"], run["summary"]["truncated"]) == ("qa", 100, 8)
    assert run["conditions"]["models"] == {"small": [{"max_tokens": 10, "temperature": 0}]}
    assert len(run["conditions"]["app"]) == 1
    assert mesh.json("runs", "show", "notebook", "--rows")[0]["feedback"] == "seen"


def test_the_dashboard_plots_cost_and_shows_what_differed(mesh, page, complaints):
    from playwright.sync_api import expect

    flags = ("--model", "small", "--model", "big", "--metric", "judge", "--name", "plot")
    assert re.search(r"big +100.00 +67.56 to 100.00 +50.00 +0.08 ", mesh.meshnode(*mesh.eval("plain", *flags)).stdout)
    mesh.meshnode("vars", "set", "prefix", "<b>Be brief</b>")
    mesh.meshnode(*mesh.eval("plain"))
    address = f"http://{mesh.nodes[0].http}/runs"
    visit(page, address)
    page.get_by_label("Filter runs").fill("plot")
    small, big = (page.get_by_role("link", name=re.compile(f"plot-{name}: score")) for name in ("small", "big"))
    assert small.bounding_box()["x"] < big.bounding_box()["x"]
    assert small.bounding_box()["y"] > big.bounding_box()["y"]
    small.click()
    expect(page.locator("#about-figures")).to_contain_text("truncated by max_tokens8")
    page.locator("#grid .one").first.click()
    expect(page.locator("#row-parts")).to_contain_text("judge: too terse")
    visit(page, f"{address}/plot-small/beside/last")
    expect(page.locator("#versus-conditions")).to_contain_text('variable prefix"" → <b>Be brief</b>')
    assert not complaints


def test_a_resume_after_a_push_of_other_data_is_mixed(mesh, page):
    from playwright.sync_api import expect

    folder = mesh.folder / "app"
    for text, flags in (("yes", ("--limit", "4", "--name", "pushed")), ("no", ("--resume", "pushed"))):
        (folder / "answer.txt").write_text(text)
        mesh.meshnode("app", "push", str(folder))
        done = mesh.meshnode(*mesh.eval("lookup", *flags, "--json"))
    assert json.loads(done.stdout)["score"] == 50
    assert re.search(r"the result is mixed.*pushed files: \w{12}, then \w{12}", done.stderr)
    visit(page, f"http://{mesh.nodes[0].http}/runs/pushed")
    expect(page.locator("#about-warnings")).to_contain_text("pushed files")
