"""A cached answer belongs to the model that gave it: each way to call a model meets each way to change it."""

import json

import pytest

from meshnode import runs
from meshnode.cli.connection.http_client import post
from meshnode.core.runtime.loop_thread import LoopThread
from meshnode.testing import Cluster
from tests.meshnode.models.stub import Stub, completion
from tests.support.internals import http_target

APP = """
import os, dspy, meshnode
app = meshnode.App()
server = app.variable("server", str, "")

def ask(make_lm):
    return lambda: lambda inputs: {"answer": make_lm()(inputs["question"])[0]}

options = {"model_type": "chat"}
app.program("mesh")(ask(lambda: dspy.LM("mesh/small", **options)))
app.program("tunable")(lambda state=None: ask(lambda: dspy.LM("mesh/small", **options))())
own = lambda: {"api_base": os.environ["_MESHNODE_MODELS_BASE"], "api_key": os.environ["_MESHNODE_MODELS_KEY"]}
app.program("variables")(ask(lambda: dspy.LM("openai/small", **own(), **options)))  # as shipped code gets them
app.program("direct")(ask(lambda: dspy.LM("openai/local", api_base=server.get(), api_key="none", **options)))

def by_environment():
    os.environ["OPENAI_BASE_URL"] = server.get()
    return dspy.LM("openai/other", api_key="none", **options)

app.program("environment")(ask(by_environment))

class Ask(dspy.Module):
    def forward(self, question):
        return dspy.Prediction(answer=dspy.settings.lm(question)[0])

app.program("predict")(lambda: Ask())

@app.program("gateway")
def gateway():
    return lambda inputs, session: {"answer": session.models.chat("small", inputs["question"], temperature=0).text}
"""


@pytest.fixture
def servers():
    """Two servers, whose answers name the server, the model and the seed."""

    def handler(name):
        async def respond(request, write):
            await completion(f"{name} {request.json['model']} {request.json.get('seed')}")(request, write)

        return respond

    loop, stubs = LoopThread("servers", subject="the servers", reopen="start them"), {}
    for name in ("old", "new"):
        stubs[name] = loop.run(Stub(handler(name)).__aenter__())
    yield {name: stub.base for name, stub in stubs.items()}
    loop.run(stubs["old"].die())
    loop.close(stubs["new"].die())


@pytest.mark.timeout(300)
def test_no_cache_answers_for_an_earlier_model(servers, tmp_path):
    (tmp_path / "app.py").write_text(APP)
    (data := tmp_path / "data.jsonl").write_text('{"question": "a", "answer": ""}\n{"question": "b", "answer": ""}\n')
    (test := tmp_path / "test.jsonl").write_text(data.read_text())
    (file := tmp_path / "models.toml").write_text(f'[models.small]\nbase = "{servers["old"]}"\n')

    def command(*arguments):
        done = cluster.run("node-1", *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def evaluate(program):
        result = json.loads(command("eval", program, str(data), "--metric", "exact", "--json"))
        return {(row["prediction"] or {}).get("answer") or str(row) for row in result["results"]}, result.get("cached")

    with Cluster(1, app="app:app", folder=tmp_path, models_file=file, lm_cache="8MiB", workers=1) as cluster:
        for server, model, seed in [("old", "3b", None), ("old", "70b", None), ("new", "70b", None), ("new", "70b", 1)]:
            forced = f"forced_params = {{seed = {seed}}}" if seed else ""
            file.write_text(f'[models.small]\nbase = "{servers[server]}"\nmodel = "{model}"\n{forced}')
            command("models", "reload")
            for program in ("mesh", "variables", "gateway"):
                assert evaluate(program) == ({f"{server} {model} {seed}"}, None), program
                assert evaluate(program) == ({f"{server} {model} {seed}"}, 2), program
        for server, base in servers.items():
            command("vars", "set", "server", base)
            for program, model in (("direct", "local"), ("environment", "other")):
                assert evaluate(program) == ({f"{server} {model} None"}, None), program
                assert evaluate(program) == ({f"{server} {model} None"}, 2), program
        assert "2 of 2 rows" in command("eval", "mesh", str(data), "--metric", "exact")
        assert "2 of 2 rows" in command("runs", "show", "last")
        data.write_text("".join(f'{{"question": "{n}", "answer": "new 70b 1"}}\n' for n in range(4)))
        search = ("optimize", "tunable", str(data), "--test", str(test), "--metric", "exact", "--max-trials", "1")
        command(*search)
        result = json.loads(command(*search, "--json"))
        assert (result["cached"], result["held_out"]["cached"]) == (result["evaluated"], 2)


@pytest.mark.timeout(300)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_connected_script_and_its_named_session_notice_a_reload_at_once(servers, tmp_path, monkeypatch):
    import dspy

    monkeypatch.setattr(dspy, "cache", dspy.clients.Cache(False, True, None))
    monkeypatch.setenv("OPENAI_BASE_URL", servers["old"])
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    (tmp_path / "repointed.py").write_text(APP)
    (file := tmp_path / "models.toml").write_text(f'[models.small]\nbase = "{servers["old"]}"\n')
    store, resumed = f"sqlite:///{tmp_path}/runs.db", []
    with (
        Cluster(1, app="repointed:app", folder=tmp_path, models_file=file, workers=1) as cluster,
        cluster.connect(app=f"{tmp_path}/repointed.py:app") as mesh,
    ):
        lm, program = dspy.LM("mesh/small", model_type="chat"), mesh.remote("predict")
        for model in ("3b", "70b", "3b", "70b"):
            file.write_text(f'[models.small]\nbase = "{servers["old"]}"\nmodel = "{model}"')
            post(http_target(cluster, "node-1"), "/models/reload")
            assert lm("a") == [f"old {model} None"]
            with mesh.session(run="monday", runs=store) as session, dspy.context(lm=lm):
                assert program(question="a").answer == f"old {model} None"
                resumed.append(session.resumed)
        assert resumed == [0, 0, 1, 1]

        def rerun(run, lm):
            with mesh.session(run=run, runs=store) as session, dspy.context(lm=lm):
                program(question="a")
            with runs.load(run, runs=store) as stored:
                return session.resumed, " ".join(stored.warnings)

        def serve(model, *names):
            file.write_text(f"[models.{model}]\nbase = {json.dumps([servers[name] for name in names])}")
            post(http_target(cluster, "node-1"), "/models/reload")
            count, warnings = rerun("tuesday", dspy.LM(f"mesh/{model}", model_type="chat"))
            return count, f"{model} is another model" in warnings

        for model in ("small", "added-later"):
            assert serve(model, "old") == (0, False)
            assert serve(model, "old", "new") == (1, False), "a further replica changes nothing"
            assert serve(model, "new") == (0, True)

        def export(name):
            monkeypatch.setenv("OPENAI_BASE_URL", servers[name])
            return rerun("wednesday", dspy.LM("openai/own", api_key="none", model_type="chat"))

        assert [export("old"), export("old")] == [(0, ""), (1, "")]
        assert "replays the results of openai/own" in export("new")[1]
