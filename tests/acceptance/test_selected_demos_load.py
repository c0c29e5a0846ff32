"""Selected demos, from the command line of a mesh to a process that has only DSPy."""

import json
import os
import re
import shutil
import subprocess
import sys
import zlib
from contextlib import closing
from pathlib import Path

import pytest

from meshnode.optimization.pipeline.split_by_inputs import Inputs, take_test
from tests.acceptance.demo_project import start
from tests.compatibility.mixed_mesh import Mesh
from tests.meshnode.integrations.dspy.model import Model
from tests.support.commands import COMMANDS

pytestmark = pytest.mark.timeout(600)

TOPICS = ["invoice", "refund", "password", "parcel"]
APP = """
import meshnode
from programs import PROGRAMS, model, same

app = meshnode.App()
app.lm(model)
app.metric("same", labels="written")(same)
for name, builder in PROGRAMS.items():
    app.program(name)(builder)
"""


class HashModel(Model):
    """With three demos, it is right by the hash of the prompt. Otherwise, as for a teacher, it fails on one topic."""

    def __init__(self):
        super().__init__()
        self.prompts = []

    def is_right(self, prompt, topic):
        return zlib.crc32(prompt.encode()) % 3 if demos_in(prompt) == 3 else topic != "parcel"

    def answer(self, body):
        self.prompts.append(prompt := json.dumps(body["messages"]))
        topic = re.findall(r"My (\w+)", prompt)[-1]
        desk = f"{topic} desk" if self.is_right(prompt, topic) else "unknown"
        values = {
            "answer": desk,
            "found": f"<item><topic>{topic}</topic><desks><item>{desk}</item></desks></item>",
            "tool_calls": json.dumps({"tool_calls": [{"name": "submit", "args": {"answer": desk}}]}),
        }
        names = re.findall(r"\d+\. `(\w+)`", prompt.partition("Your output fields are:")[2])
        text = "\n".join(f"<{name}>\n{values.get(name, f'About the {topic}.')}\n</{name}>" for name in names)
        choice = {"index": 0, "message": {"role": "assistant", "content": text}, "finish_reason": "stop"}
        return {"id": "x", "object": "chat.completion", "created": 0, "model": "mock", "choices": [choice]}


class LearningModel(HashModel):
    """It is right on half of each topic's questions, and on all if a demo has the topic's desk."""

    def is_right(self, prompt, topic):
        return f"{topic} desk" in prompt or int(re.findall(r"My \w+ (\d+)", prompt)[-1]) // len(TOPICS) % 2


def demos_in(prompt):
    return prompt.count('"role": "assistant"')


def rows_for(name):
    for number, topic in enumerate(TOPICS * 6):
        row = {"question": f"My {topic} {number}", "answer": f"{topic} desk"}
        if name == "typed":
            row["found"] = [{"topic": topic, "desks": [row.pop("answer")]}]
        yield row | ({"document": "Условия обслуживания. " * 500} if name == "predict" else {})


@pytest.mark.parametrize(("k", "kind"), [("3", HashModel), ("auto", LearningModel)])
def test_programs_of_every_shape_score_in_plain_dspy_what_was_reported(tmp_path, monkeypatch, k, kind):
    shutil.copy(Path(__file__).with_name("plain_dspy_programs.py"), tmp_path / "programs.py")
    (tmp_path / "colors.py").write_text(APP)
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))

    def command(line, code=0):
        done = COMMANDS.run(*line.split(), env=os.environ, cwd=tmp_path, timeout_s=300)
        assert done.returncode == code, done.stderr
        return done

    files, reported, counts = {}, {}, {}
    with closing(kind()) as model, closing(Mesh(tmp_path)) as mesh:
        monkeypatch.setenv("MOCK_URL", model.base)
        start(mesh, ["today"] * 2)
        for name in ("predict", "thinks", "two", "react", "typed"):
            rows = list(rows_for(name))
            header = str.title if name == "thinks" else str
            (tmp_path / "data.json").write_text(json.dumps([{header(key): row[key] for key in row} for row in rows]))
            options = f"-k {k} --metric same --test-share 0.45 --json --node n0"
            done = command(f"demos select {name} data.json --out {name}.json {options}")
            chosen = json.loads(done.stdout)
            counts[name] = len(chosen["demos"])
            assert chosen["decided"] == "mesh", done.stderr
            assert counts[name] == 3 if k == "3" else counts[name] > 0, done.stderr
            needs_teacher = k == "3" or name not in ("predict", "typed")
            assert any(chosen["traces"]) == needs_teacher, "runs became demos"
            if name == "two":  # its first step has no label, so it shows only the demos that are runs
                first_step_demos = sum(map(bool, chosen["traces"]))
            assert "only" not in chosen["warning"]
            files[name] = re.search(r'program\.load\("(.+)"\)', done.stderr)[1]
            reported[name] = chosen["held_out"]["score"]
            _, test = take_test(rows, Inputs(sorted(rows[0].keys() & {"document", "question"})), 0.45, 10, ())
            (tmp_path / f"{name}.test").write_text(json.dumps(test))
        assert [name for name, file in files.items() if file != f"{name}.json"] == ["two"]

        scored, model.prompts = set(model.prompts), []
        script = [sys.executable, "programs.py", json.dumps(files)]
        assert json.loads(subprocess.check_output(script, cwd=tmp_path)) == reported
        assert set(model.prompts) <= scored
        assert set(map(demos_in, model.prompts)) == {*counts.values(), first_step_demos}

        for name, file in files.items():
            assert "runs version 1" in command(f"promote {name} {name}.json --node n0").stdout
            assert f"the proof is valid: {counts[name]} demo" in command(f"demos verify {name}.json").stdout
            before, _, after = (tmp_path / file).read_text().rpartition('"My ')  # in the demos that DSPy loads
            (tmp_path / file).write_text(f'{before}"Your {after}')
            assert "differ from those" in command(f"demos verify {name}.json", code=1).stderr
