"""`connect` in the processes of web servers: forked after connecting, or monkey-patched by gevent."""

import subprocess
import sys

import pytest

from tests.support.waiting import PROCESSES_S

FORKING = """
import os, sys, meshnode
app = meshnode.App()
model = app.variable("model", str, "large")
with meshnode.connect(app=app, seeds=()) as mesh:
    seed = mesh.me.address
    model.get()
    changed, announce = os.pipe()
    if not os.fork():
        os.read(changed, 1)
        print(model.get(), model.get(), flush=True)
        with meshnode.connect(seed, app=app):
            print(model.get(), flush=True)
        os._exit(0)
    mesh.variables.set("model", "small")
    os.write(announce, b"!")
    os.wait()
    print(model.get())
"""
EXITING = """
import os, sys, meshnode
with meshnode.connect(role="node") as server:
    with meshnode.connect(server.me.address.replace("127.0.0.1", "localhost"), outbound_only=True):
        if not os.fork():
            sys.exit(0)
        print(os.wait()[1])
"""
PATCHED = """
from gevent import monkey
monkey.patch_all({options})
import meshnode
try:
    with meshnode.connect(seeds=()) as first, meshnode.connect(first.me.address) as second:
        first.variables.register("n", int, 7)
        print(second.variables.get("n", consistency="linearizable"))
except meshnode.ConfigError as error:
    print(error)
with meshnode.variables_at() as variables:
    variables.register("n", int, 1)
"""


def run(script, folder):
    path = folder / "script.py"
    path.write_text(script)
    done = subprocess.run([sys.executable, path], capture_output=True, text=True, timeout=PROCESSES_S, cwd=folder)
    assert done.returncode == 0, done.stderr
    return done


def test_a_forked_worker_is_told_once_and_the_remedy_works(tmp_path):
    done = run(FORKING, tmp_path)
    assert done.stdout.split() == ["large", "large", "small", "small"]
    assert done.stderr.count("connect after the fork") == 1


def test_a_child_of_a_relayed_client_exits_cleanly(tmp_path):
    assert run(EXITING, tmp_path).stdout == "0\n"


@pytest.mark.parametrize(
    ("options", "expected"),
    [("", "patch_all(thread=False, queue=False)"), ("thread=False, queue=False", "7")],
)
@pytest.mark.sweep
def test_connect_under_gevent_works_or_says_why_not(tmp_path, options, expected):
    assert expected in run(PATCHED.format(options=options), tmp_path).stdout
