"""Every producer of a result file with every consumer: the scored prompts go to the scored model."""

import json
import re
import secrets
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from meshnode.optimization.pipeline.split_by_inputs import Inputs, take_test
from tests.e2e.conftest import Cluster, get
from tests.meshnode.integrations.dspy.model import Model
from tests.support.commands import COMMANDS
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("result files")]

BETTER, TOKEN = "Name the desk.", secrets.token_hex(16)
TOPICS = ["invoice", "refund", "password", "parcel", "printer", "visa"]
ROWS = [{"question": f"My {topic} w{n} x{n}", "answer": f"{topic} desk"} for n, topic in enumerate(TOPICS * 4)]
#: The examples that `demos select` sets aside. The other producers get the first two as their test set.
HELD_OUT = take_test(ROWS, Inputs(["question"]), 0.45, 10, ())[1]
TEST = HELD_OUT[:2]
APP = "tests.acceptance.result_app:app"
SEARCH = "optimize {} data.json --test test.json --metric exact --max-trials 4 --demos 2 "
MODELS = "--model gpt-4o-mini --model gpt-4o"
#: By name: the program, the command or the argument of `result_programs.produce`, and what a right answer takes.
PRODUCERS = {
    "select": ("two", "demos select {} all.json -k 2 --test-share 0.45", "demos"),
    "random": ("bare", SEARCH + "--instructions better.txt", "demos instructions"),
    "bootstrap": ("two", SEARCH + "--strategy bootstrap", "demos"),
    "beam": ("thinks", SEARCH + f"--strategy beam {MODELS}", "demos model"),
    "genetic": ("taught", SEARCH + "--strategy genetic --demos 0 --instructions better.txt", "demos instructions"),
    "gepa": ("thinks", SEARCH + "--strategy gepa --reflection-model gpt-4o", "instructions"),
    "nearest": ("bare", SEARCH + "--retrieve --model gpt-4o", "nearest model"),
    "base": ("thinks", SEARCH + "--base start.json", "demos instructions model"),
    "base_nearest": ("thinks", SEARCH + "--base start.json --retrieve", "nearest instructions"),
    "frozen_model": ("frozen", SEARCH + "--model gpt-4o", "demos model"),
    "detached": ("bare", SEARCH + f"{MODELS} --detach", "demos model"),
    "Optimize": ("two", "demos", "demos"),
    "Optimize_lms": ("bare", "lms", "model"),
    "Optimize_target": ("thinks", "target", "demos model"),
    "Optimize_reflection": ("thinks", "reflection", "instructions"),
    "Optimize_retrieve": ("thinks", "retrieve", "nearest model"),
    "save": ("frozen", "save", "demos"),
    "save_model": ("two", "save_model", "demos instructions model"),
    "save_address": ("bare", "save_address", "demos instructions model"),
}
#: Plain DSPy can neither retrieve demos, nor set the model of a compiled submodule.
NOT_PLAIN = {"nearest", "base_nearest", "frozen_model", "Optimize_retrieve"}
CONSUMERS = ("program.load", "meshnode.dspy.load", "eval", "promote")


class Vendor(Model):
    """Is right only if the request has everything in `needs`. requests: about the first test example, and right."""

    def __init__(self):
        super().__init__()
        self.needs, self.requests = [], []

    def answer(self, body):
        prompt = json.dumps(body["messages"])
        *shown, topic = re.findall(r"My (\w+)", prompt) or [""]
        has = {"demos": shown, "nearest": shown[-1:] == [topic], "instructions": BETTER in prompt}
        has["model"] = body["model"] == "gpt-4o"
        is_right = all(has[need] for need in self.needs)
        if is_right and TEST[0]["question"] in json.dumps(body["messages"][-1]):
            self.requests.append(json.dumps(body, sort_keys=True))
        values = {"answer": f"{topic} desk" if is_right else "unknown"}
        names = re.findall(r"\d+\. `(\w+)`", prompt.partition("Your output fields are:")[2].partition("<")[0])
        text = "\n".join(f"<{name}>\n{values.get(name, 'Hm.')}\n</{name}>" for name in names)
        text = json.dumps({"new_instruction": BETTER}) if "new_instruction" in prompt else text
        choice = {"index": 0, "message": {"role": "assistant", "content": text}, "finish_reason": "stop"}
        usage = {"prompt_tokens": len(prompt), "completion_tokens": 1, "total_tokens": len(prompt) + 1}
        return {"id": "x", "created": 0, "model": body["model"], "choices": [choice], "usage": usage}


class Project:
    """A folder with data, a node, and two Python processes, of which one has only DSPy."""

    def __init__(self, folder: Path, stack: ExitStack):
        self.folder, self.vendor = folder, stack.enter_context(closing(Vendor()))
        for name, rows in {"all": ROWS, "data": [one for one in ROWS if one not in TEST], "test": TEST}.items():
            (folder / f"{name}.json").write_text(json.dumps(rows))
        (folder / "better.txt").write_text(BETTER)
        cluster = stack.enter_context(closing(Cluster(folder)))
        self.environment = cluster.environment
        self.environment |= {"OPENAI_BASE_URL": self.vendor.base, "OPENAI_API_KEY": "made-up"}
        self.environment |= {"DSPY_CACHEDIR": str(folder / "cache"), "LITELLM_LOCAL_MODEL_COST_MAP": "true"}
        script = [sys.executable, "-m", "tests.acceptance.result_programs"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.scripts = {
            kind: stack.enter_context(subprocess.Popen([*script, kind], cwd=folder, env=self.environment, **pipes))
            for kind in ("plain", "meshnode")
        }
        (folder / "token").write_text(TOKEN)
        (folder / "token").chmod(0o600)
        flags = ("--provider", "openai", "--workers", "1", "--token-file", str(folder / "token"))
        self.node = cluster.start("a", app=APP, arguments=flags)
        self.produced = {}
        self.script("meshnode", "produce", "thinks", "save_model", "start.json")
        base = json.loads((folder / "start.json").read_text())
        base["predict"]["demos"] = []
        (folder / "start.json").write_text(json.dumps(base))

    def command(self, line, check=True):
        done = COMMANDS.run(*line.split(), "--node", "a", env=self.environment, cwd=self.folder, timeout_s=300)
        assert done.returncode == 0 or not check, done.stderr
        return done

    def script(self, kind, *request):
        print(json.dumps(request), file=self.scripts[kind].stdin, flush=True)
        response = json.loads(self.scripts[kind].stdout.readline())
        if "error" in response:
            raise RuntimeError(response["error"])
        return response["result"]

    def produce(self, name):
        """Write NAME.json once. Return the producer's messages and its requests for the first test example."""
        program, how, needs = PRODUCERS[name]
        self.vendor.needs, self.vendor.requests = needs.split(), []
        if name not in self.produced:
            if " " not in how:
                messages = self.script("meshnode", "produce", program, how, f"{name}.json")
            else:
                self.command(f"promote {program} {self.write('empty', {})}")
                line = how.format(program)
                if "--detach" in how:
                    line = f"runs wait {json.loads(self.command(f'{line} --json').stdout)['run']}"
                messages = self.command(f"{line} --out {name}.json").stderr
            self.produced[name], self.vendor.requests = (messages, set(self.vendor.requests)), []
        return self.produced[name]

    def write(self, name, state):
        (self.folder / f"{name}.json").write_text(json.dumps(state))
        return f"{name}.json"

    def consume(self, consumer, program, file):
        if consumer == "program.load":
            self.script("plain", "consume", program, f"program.load({file!r})")
        elif consumer == "meshnode.dspy.load":
            self.script(
                "meshnode", "consume", program, f"import meshnode.dspy; program = {consumer}(program, {file!r})"
            )
        elif consumer == "eval":
            messages = self.command(f"eval {program} test.json --metric exact --state {file}").stderr
            assert not re.search("warning: (the state|predictor)", messages)
        else:
            self.command(f"promote {program} {file}")
            body = json.dumps({"question": TEST[0]["question"]}).encode()
            headers = {"content-type": "application/json", "authorization": "Bearer " + TOKEN}
            url = f"http://{self.node.http}/programs/{program}"
            urllib.request.urlopen(urllib.request.Request(url, body, headers)).close()


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with ExitStack() as stack:
        yield Project(tmp_path_factory.mktemp("results"), stack)


@pytest.mark.parametrize("consumer", CONSUMERS)
@pytest.mark.parametrize("producer", PRODUCERS)
def test_a_result_sends_what_was_scored(project, producer, consumer):
    messages, scored = project.produce(producer)
    assert scored, "the search has found what the model needs"
    program, file = PRODUCERS[producer][0], f"{producer}.json"
    if consumer == "program.load" and producer in NOT_PLAIN:
        assert f'program = meshnode.dspy.load(program, "{file}")' in messages
        with pytest.raises(RuntimeError, match="KeyError"):
            project.consume(consumer, program, file)
        return
    if consumer == "program.load" and " " in PRODUCERS[producer][1]:
        assert f'program.load("{file}")' in messages
    project.consume(consumer, program, file)
    assert set(project.vendor.requests) == scored


def test_every_command_reports_an_edit_once(project):
    project.produce("random")
    content = json.loads((project.folder / "random.json").read_text())
    file = project.write("edited", content | {"instructions": f"{BETTER} Please."})
    evaluate = "eval bare test.json --metric exact"
    lines = [f"{evaluate} --state", f"{evaluate} --detach --state", "run bare test.json --out rows.csv --state"]
    for line in (*lines, SEARCH.format("bare") + "--base", "promote bare --json"):
        done = project.command(f"{line} {file}")
        assert done.stderr.count("file was edited") == 1, line
    assert "file was edited" in json.loads(done.stdout)["warnings"][0]
    project.consume("meshnode.dspy.load", "bare", file)  # fails if the warning goes to the script's stdout


def test_a_connected_script_calls_the_chosen_model_through_the_mesh(project):
    _, scored = project.produce("beam")
    lines = f"""
import meshnode, meshnode.dspy
with meshnode.connect({project.node.seed!r}):
    loaded = meshnode.dspy.load(program, "beam.json")
    assert loaded.predict.lm.model == "mesh/gpt-4o"
    prediction = loaded(question={TEST[0]["question"]!r})
program = lambda question: prediction
"""
    project.script("meshnode", "consume", "thinks", lines)
    assert set(project.vendor.requests) == scored


def test_a_paused_optimization_writes_a_file_for_dspy(project):
    project.vendor.needs = ["demos"]
    line = SEARCH.format("thinks") + "--max-trials 999 --rate 50 --checkpoint-every 1 --detach --json --base "
    line += project.write("empty", {})
    run = json.loads(project.command(line).stdout)["run"]
    wait_until(lambda: get(project.node.http, f"/detached-runs/{run}")["done"] > 1, "a second trial")
    project.command(f"runs pause {run}")
    assert 'program.load("paused.json")' in project.command(f"runs wait {run} --out paused.json", check=False).stderr
    assert project.script("plain", "consume", "thinks", 'program.load("paused.json")') == TEST[0]["answer"]


def test_the_terminal_and_the_dashboard_show_the_inputs_of_a_demo_first(project):
    project.vendor.needs = ["demos"]
    run = re.search(r"^run +(\S+)", project.command("demos select bare data.json -k 2").stdout, re.MULTILINE)[1]
    printed = project.command(f"runs show {run}").stdout
    assert ('{"question": ' in printed, "augmented" in printed) == (True, False)
    assert list(map(list, get(project.node.http, f"/data/runs/{run}")["demos"])) == [["question", "answer"]] * 2
