"""Apps given by location, and declarations made outside the app's file."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import meshnode

ROOT = Path(__file__).parents[3]
app = meshnode.App()
APP = """
import meshnode
app = meshnode.App()

@app.program("old")
def old():
    return lambda inputs: {"answer": "old"}
"""
BESIDE = """
import meshnode

if __name__ == "__main__":
    with meshnode.connect(app="the_app:app") as mesh:
        from the_app import app

        @app.program("new")
        def new():
            return lambda inputs: {"answer": "new"}

        @app.metric("own")
        def own(example, prediction, trace=None):
            return prediction["answer"] == "old"

        for program, metric in (("old", "exact"), ("new", "exact"), ("old", "own"), ("new", "own")):
            print(mesh.evaluate(program, [{"answer": "new"}], metric=metric, keep=False).score)
"""


@pytest.mark.slow
def test_declarations_outside_the_app_file_run(tmp_path: Path) -> None:
    (tmp_path / "the_app.py").write_text(APP)
    (tmp_path / "script.py").write_text(BESIDE)
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )
    assert done.stdout.split() == ["0.0", "100.0", "100.0", "0.0"], done.stderr


async def test_app_can_be_given_by_location() -> None:
    location = f"{__name__}:app"
    async with meshnode.Node(meshnode.Config(port=0, http=False, workers=0), app=location) as node:
        assert node.app is app
    with pytest.raises(
        meshnode.AppError, match=r"app is a module; pass tests.meshnode.programs.test_app_locations.app"
    ):
        meshnode.connect(app=sys.modules[__name__])  # type: ignore[arg-type]
    with pytest.raises(meshnode.AppError, match=r"app is a int; pass a meshnode.App or its location: 'app:app'"):
        meshnode.Node(app=5)  # type: ignore[arg-type]
