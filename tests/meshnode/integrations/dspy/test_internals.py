"""If DSPy renames private APIs, programs still run."""

from __future__ import annotations

import ast
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import meshnode

# Runs in a subprocess, because it deletes DSPy's private names.
NEXT_RELEASE = """
import importlib, json, sys
import dspy
from dspy.utils import DummyLM
from meshnode.integrations.dspy_patches import table

FEATURES = table.SHARED_CACHE, table.USAGE, table.BOOTSTRAP

dspy.Predict("question -> answer")(question="?", lm=DummyLM([{"answer": "DSPy is loaded whole"}]))
for name in {hook.target for feature in FEATURES for hook in feature.hooks}:
    module, _, path = name.partition(":")
    *owners, last = path.split(".")
    owner = importlib.import_module(module)
    for part in owners:
        owner = getattr(owner, part)
    delattr(owner, last)

import meshnode
from meshnode.integrations.dspy import adapt

app = meshnode.App()
app.lm(lambda: DummyLM([{"answer": "it runs"}] * 2))
program = adapt(dspy.Predict("question -> answer"), app)
call = {"args": [], "kwargs": {"question": "?"}, "lm": None, "adapter": None, "async": False}
settings = {"max_trace_size": 9, "disable_history": False, "max_errors": 1, "num_threads": 1}
[reply] = program({"mesh.dspy.call": {**call, "settings": settings}}).values()
print(json.dumps({"plain": program({"question": "?"}), "error": reply["error"]}))
"""


@pytest.mark.slow
def test_programs_run_without_private_dspy_apis() -> None:
    run = subprocess.run([sys.executable, "-c", NEXT_RELEASE], capture_output=True, text=True, timeout=120)
    assert run.returncode == 0, run.stderr
    report = json.loads(run.stdout.splitlines()[-1])
    assert report["plain"] == {"answer": "it runs"}
    assert report["error"] is None


PUBLIC = {"dspy", "dspy.utils", "dspy.clients", "dspy.evaluate", "dspy.teleprompt"}


def test_no_other_module_uses_private_dspy_apis() -> None:
    ours = Path(meshnode.__file__).parent
    text = "\n".join(path.read_text() for path in ours.rglob("*.py") if path.name != "internals.py")
    own = set(re.findall(r"def (_\w+)", text)) | set(
        re.findall(r"self\.(_\w+)(?=(?:, self\.\w+)*(?:: [^=\n]+)? = )", text)
    )
    for path in ours.glob("integrations/dspy/*.py"):
        for node in ast.walk(ast.parse(path.read_text())) if path.name != "internals.py" else ():
            if isinstance(node, ast.ImportFrom) and (node.module or "").split(".")[0] == "dspy":
                assert node.module in PUBLIC, f"{path.name}, line {node.lineno}"
            if isinstance(node, ast.Attribute) and re.match("_[^_]", node.attr):
                assert node.attr in own, f"{path.name}, line {node.lineno}: {node.attr}"
