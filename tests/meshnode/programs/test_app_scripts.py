"""Notebooks, scripts and forks as people write them: each runs in a Python of its own, without a mesh around it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PROGRAM = """
@app.program("qa")
def qa():
    return lambda inputs: {"answer": %r}

@app.metric("own")
def own(example, prediction, trace=None):
    return prediction["answer"] == %r
"""


def run(*command: str, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
    """Run Python; passing code instead of a file imitates a shell or notebook."""
    environment = {"PYTHONPATH": str(ROOT), "PATH": "/usr/bin:/bin"}
    return subprocess.run(
        [sys.executable, *command], cwd=cwd, env=environment, capture_output=True, text=True, timeout=100, check=False
    )


@pytest.mark.slow
def test_rerun_cell_replaces_declarations() -> None:
    cells = [
        "import meshnode\napp = meshnode.App()" + PROGRAM % ("first", "first"),
        "mesh = meshnode.connect(app=app)\n"
        "def score(metric): print(mesh.evaluate('qa', [{'answer': 'second'}], metric=metric).score)",
        "score('exact'); score('own')",
        PROGRAM % ("second", "nothing"),
        "score('exact'); score('own')",
        "app = meshnode.App()" + PROGRAM % ("third", "third"),
        "score('exact'); score('own')",
        "mesh.close()",
    ]
    done = run("-c", "\n".join(cells))
    assert done.stdout.split() == ["0.0", "100.0", "100.0", "0.0", "0.0", "100.0"], done.stderr


@pytest.mark.slow
def test_builder_uses_the_current_globals() -> None:
    part = "class Part:\n    answer = %r\n"
    cells = [
        "import meshnode\napp = meshnode.App()\nRULE = 'first'\n" + part % "first",
        "class Whole:\n"
        "    def __init__(self): self.part = Part()\n"
        "    def forward(self, inputs): return {'answer': self.part.answer}",
        "@app.program('whole')\ndef whole(): return Whole()",
        "@app.program('rule')\ndef rule():\n    kept = RULE\n    return lambda inputs: {'answer': kept}",
        "mesh = meshnode.connect(app=app)\n"
        "def score(): print(*(mesh.evaluate(name, [{'answer': 'second'}]).score for name in ('whole', 'rule')))",
        "score()",
        part % "second",
        "score()",
        "RULE = 'second'",
        "score()",
        "mesh.close()",
    ]
    done = run("-c", "\n".join(cells))
    assert done.stdout.splitlines() == ["0.0 0.0", "100.0 0.0", "100.0 100.0"], done.stderr


@pytest.mark.slow
def test_forked_child_cannot_use_the_parent_mesh() -> None:
    done = run(
        "-c",
        """
import meshnode, os
with meshnode.connect() as mesh:
    child = os.fork()
    if not child:
        try:
            mesh.members()
        except meshnode.Closed as error:
            print(error, flush=True)
    else:
        os.waitpid(child, 0)
        print(len(mesh.members()), flush=True)
os._exit(0)
""",
    )
    output, members = done.stdout.splitlines()
    assert output == "this mesh belongs to the parent process, and a forked child can't use it; connect in the child"
    assert members == "1"


@pytest.mark.slow
def test_missing_main_guard_is_reported(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(
        "import meshnode\napp = meshnode.App()"
        + PROGRAM % ("x", "x")
        + "with meshnode.connect(app=app) as mesh:\n    print(mesh.evaluate('qa', [{'answer': 'x'}]).score)\n"
    )
    done = run("script.py", cwd=tmp_path)
    assert done.returncode == 1
    assert 'move its top-level code under `if __name__ == "__main__":`' in done.stderr.splitlines()[-1]
