"""A search that an earlier release has stored resumes by its own rules."""

import json
from contextlib import closing

import pytest

from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import copy_of
from tests.compatibility.write_search import RELEASE, continue_search


@pytest.mark.slow
def test_a_search_of_version_3_continues_as_its_own_release_would(tmp_path):
    folder = copy_of(RELEASE, "search", "sqlite", tmp_path)
    expected = json.loads((folder / "told.json").read_text())
    with closing(Mesh(folder)) as mesh:
        assert continue_search(mesh, "today", expected["run"]) == expected
    assert len(expected["trials"]) == 8
