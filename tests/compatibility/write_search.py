"""Writes a stopped search of version 3 with the code of release 0.4.0, and the result with which that continues it:

.venv/bin/python -m tests.compatibility.write_search
"""

import json
import shutil
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path

from tests.acceptance.demo_project import write_project
from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import HERE, code_of

RELEASE = "131c1e1"
FOLDER = HERE / "stored" / RELEASE / "search-sqlite"


def optimize(mesh, code, options):
    """Run the search with a release's code, and return its JSON report."""
    line = f"-m meshnode optimize color train.jsonl --metric exact --app colors:app --test-share 0 --json {options}"
    return json.loads(mesh.run(code, *line.split(), stdout=subprocess.PIPE).communicate()[0])


def continue_search(mesh, code, run_id):
    """Return the run, the trials and the best state after four more trials."""
    report = optimize(mesh, code, f"--max-trials 8 --resume {run_id}")
    return {name: report[name] for name in ("run", "trials", "state")}


def write(scratch):
    write_project(scratch)
    with closing(Mesh(scratch)) as mesh:
        mesh.code[RELEASE] = code_of(RELEASE)
        run_id = optimize(mesh, RELEASE, "--max-trials 4")["run"]
        FOLDER.mkdir(exist_ok=True)
        for name in ("colors.py", "train.jsonl", "runs.db"):
            shutil.copy(scratch / name, FOLDER)
        (FOLDER / "told.json").write_text(json.dumps(continue_search(mesh, RELEASE, run_id)) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        write(Path(directory))
