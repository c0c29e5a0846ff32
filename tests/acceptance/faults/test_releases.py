"""A program is called without pause while its app changes, and while hosts die and are replaced."""

import json

from tests.e2e.conftest import get
from tests.meshnode.shipping.wheels import local_index, write_files
from tests.support.caller import Caller
from tests.support.waiting import wait_until

#: It loads only a state with demos for exactly its steps.
PROGRAM = """
import time
import greeting, meshnode

app = meshnode.App()
STEPS = {steps!r}

@app.program("book")
class Book:
    demos = "none"

    def load_state(self, state):
        if state["steps"] != STEPS:
            raise ValueError("the state has other steps")
        self.demos = state["label"]

    def __call__(self, inputs):
        time.sleep(0.05)
        return {{"answer": [len(STEPS), greeting.VERSION, self.demos]}}
"""
FIRST = (1, 1, "1", "for one step")
SECOND = (2, 2, "2", "for two steps")


def test_no_call_fails_or_mixes_releases(cluster):
    folder = cluster.folder
    cluster.meshnode("keygen", "--out", str(folder / "mesh.key"))
    cluster.environment |= local_index(folder / "wheels") | {"MESHNODE_KEY_FILE": str(folder / "mesh.key")}

    def start(name, *seeds):
        flags = ("--accept-apps", str(folder / name / "apps"), "--data-dir", str(folder / name), "--workers", "1")
        return cluster.start(name, *seeds, app=None, arguments=flags)

    nodes = [start("a")]
    nodes += [start(name, nodes[0].seed) for name in "bc"]
    cluster.wait_for_voters(*nodes)
    leader = cluster.leader(*nodes)
    gateway, other = (one for one in nodes if one is not leader)

    def app(*arguments, check=True):
        return cluster.meshnode("app", *arguments, "--node", gateway.ready["name"], check=check)

    def project(steps, label):
        files = {"src/books/serve.py": PROGRAM.format(steps=steps)}
        files["pyproject.toml"] = f'[project]\nname = "books"\nversion = "1"\ndependencies = ["greeting=={len(steps)}"]'
        files["demos.json"] = json.dumps({"steps": steps, "label": label})
        return str(write_files(folder / "books", files)), "--app", "books.serve:app"

    with_demos = ("--state", f"book={folder}/books/demos.json")
    app("push", *project(["classify"], "for one step"), *with_demos)
    with Caller(gateway.http, "book") as caller:
        caller.wait_for(*FIRST)
        two_steps = project(["decide", "tidy"], "for two steps")
        refused = app("push", *two_steps, check=False)
        assert (refused.returncode, refused.stderr.count("the state has other steps")) == (1, 1), refused.stderr
        assert "release 2 runs on a, b, c: book (version 2, demos.json)" in app("push", *two_steps, *with_demos).stderr
        caller.wait_for(*SECOND)
        app("rollback")
        caller.wait_for(*FIRST)

        leader.kill()
        caller.wait_for(*FIRST)
        app("rollback", "2")
        caller.wait_for(*SECOND)

        start("d", gateway.seed)
        wait_until(lambda: "d" in get(gateway.http, "/app")[0]["hosts"], "the new host to run the release")
        assert other.terminate() == 0
        caller.wait_for(*SECOND)
    assert (caller.failures, set(caller.answers)) == ([], {FIRST, SECOND})
    second, first = app("list").stdout.splitlines()[-2:]
    assert ("book (version 2, demos.json)" in second, "(ended)" in first) == (True, True)
