"""Coordination calls and JSON variables through the command line, beside processes of release 0.5.0."""

import subprocess
from contextlib import closing

import pytest

from tests.compatibility.mixed_mesh import Mesh
from tests.e2e.conftest import get
from tests.support.waiting import have_voters, wait_until

pytestmark = pytest.mark.slow
RELEASE = "ee0ab4a"


def command(mesh, line):
    process = mesh.run("today", "-m", "meshnode", *line.split(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    return process.communicate()[0].decode()


def test_an_earlier_voter_serves_coordination_calls_but_prevents_json_variables(tmp_path):
    (tmp_path / "echo.py").write_text("import meshnode\napp = meshnode.App()\napp.handler('echo')(lambda a, _: a)\n")
    with closing(Mesh(tmp_path)) as mesh:
        new = mesh.start("today", "new")
        mesh.start("today", "other", new["gossip"])
        mesh.start(RELEASE, "old", new["gossip"], options=("--app", "echo:app"))
        wait_until(lambda: have_voters([get(new["http"], "/status")], 3), "three voters")
        assert command(mesh, "call echo 42 --on old --channel coordination --node new").split()[-1] == "42"
        assert "once all nodes are upgraded" in command(mesh, "vars register stops list [] --node new")


def test_an_earlier_node_that_joins_later_follows_the_other_variables(tmp_path):
    with closing(Mesh(tmp_path)) as mesh:
        new = mesh.start("today", "new")
        command(mesh, "vars register stops list [] --node new")
        old = mesh.start(RELEASE, "old", new["gossip"])
        command(mesh, "vars cas stops [] [1] --node new")
        command(mesh, "vars register rate int 3 --node old")
        assert get(new["http"], "/variables/stops")["value"] == [1]
        rates = [get(node["http"], "/variables/rate?consistency=linearizable") for node in (old, new)]
        assert rates[0] == rates[1]
        assert [one["name"] for one in get(old["http"], "/variables")] == ["rate", "temperature"]
