"""A search that the previous release has stored resumes by its own rules."""

import json
import subprocess
from contextlib import closing

import pytest

from tests.acceptance.demo_project import write_project
from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import code_of


@pytest.mark.slow
def test_a_search_of_version_3_continues_as_its_own_release_would(tmp_path):
    write_project(tmp_path)
    with closing(Mesh(tmp_path)) as mesh:
        mesh.code["131c1e1"] = code_of("131c1e1")

        def optimize(code, options):
            line = "-m meshnode optimize color train.jsonl --metric exact --app colors:app --test-share 0 --json "
            line += options
            return json.loads(mesh.run(code, *line.split(), stdout=subprocess.PIPE).communicate()[0])

        theirs, ours = (
            optimize(code, f"--max-trials 8 --resume {optimize('131c1e1', '--max-trials 4')['run']}")
            for code in ("131c1e1", "today")
        )
    assert (ours["trials"], ours["state"]) == (theirs["trials"], theirs["state"])
