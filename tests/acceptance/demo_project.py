"""A project for demo selection, and nodes of any release that serve it."""

import json
import shutil

from tests.e2e.conftest import get
from tests.meshnode.optimization.demos import app
from tests.support.waiting import wait_until


def write_project(folder):
    shutil.copy(app.__file__, folder / "colors.py")
    (folder / "train.jsonl").write_text("".join(json.dumps(one) + "\n" for one in app.examples(40)))


def start(mesh, releases):
    nodes, options = [], ("--app", "colors:app", "--workers", "1", "--gossip-profile", "lan")
    for number, release in enumerate(releases):
        nodes.append(mesh.start(release, f"n{number}", *(one["gossip"] for one in nodes[:1]), options=options))
    wait_until(lambda: all(len(get(one["http"], "/programs")[0]["nodes"]) == len(nodes) for one in nodes), "programs")
    return nodes
