"""Writes state format 6, a job with encrypted variables and an `exec` run in the current directory.

`write_store.py` runs it with a release's code, and the tests call its helpers with today's.
"""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec

import meshnode
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.models.embedded.server import running
from meshnode.shipping.bundle import file_of
from meshnode.state.replication import replica
from meshnode.workers.deploy.sender import push
from tests.support.waiting import until

VARIABLES = {"routes": {"z": [1, 2.0, None], "a": {"né": True}}, "stops": ["END", 2**62]}
EXPORTED, DOTENV = "a-value-from-the-shell", "FROM_FILE=a-value-from-the-file"
APP = """
import meshnode
app = meshnode.App()
app.program("upper")(lambda: lambda inputs, state=None: {"answer": inputs["question"].upper()})
"""
#: It prints its settings reversed, so that they are nowhere in plain text.
JOB = """
import os, sys, meshnode
with meshnode.connect() as mesh:
    child = mesh.detached.evaluate("upper", [{"question": "abc", "answer": "ABC"}], name="child")
    print("RESULT", child.id, child.wait().score, os.environ["FROM_SHELL"][::-1], open(".env").read().strip()[::-1])
    sys.exit(not mesh.variables.get("may_succeed", consistency="linearizable"))
"""
COMMAND = """
import json, os, random, urllib.request
for text in ("abc", str(random.random())):
    body = json.dumps({"model": "small", "messages": [{"role": "user", "content": text}]}).encode()
    print(json.load(urllib.request.urlopen(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body))["id"])
"""


@asynccontextmanager
async def host_in(folder, scratch):
    """Yield the node whose data is in `folder`."""
    paths = {"data_dir": folder / "data", "key_file": folder / "mesh.key", "accept_apps": scratch / "apps"}
    async with meshnode.Node(meshnode.Config(name="host", port=0, workers=1, **paths)) as node:
        yield node


async def deploy_app(node):
    await push(node.mesh, [file_of("app.py", APP.encode())], (), {})


async def results_of(job):
    """Return the line that each attempt has printed."""
    await job.wait(120)
    return [line for line in "".join([text async for text in job.logs()]).splitlines() if line.startswith("RESULT")]


def rounds_of(node):
    """Return the id and the size of the largest candidate, for each demo selection in the replicated state."""
    return {one.id: max(len(each.demo) for each in one.candidates) for one in node.mesh.state.machine.rounds}


def run_exec(scratch, base, *options):
    """Run the command under `meshnode exec`, with the model server at `base`, and return its output."""
    (scratch / "command.py").write_text(COMMAND)
    line = [sys.executable, "-m", "meshnode", "exec", "--no-mesh", *options, "--", sys.executable, "command.py"]
    return subprocess.check_output(line, cwd=scratch, env=os.environ | {"OPENAI_BASE_URL": base}, text=True)


async def select_large_demo(node, scratch):
    """Select demos with a second node, which a round needs."""
    paths = {"key_file": "mesh.key", "accept_apps": scratch / "guest"}
    async with meshnode.Node(meshnode.Config(name="guest", port=0, workers=1, seeds=[node.ready["gossip"]], **paths)):
        await until(lambda: len(node.members()) == 2)
        await deploy_app(node)
        await until(lambda: len([one for one in node.members() if "upper" in one.programs]) == 2)
        train = [{"question": text, "answer": text.upper()} for text in ("a", "b" * 9000, "c", "d")]
        return await node.demos.select("upper", train, k=4, test_share=0)


async def write(scratch):
    """Write the data, and return what the release reports about it."""
    replica.SNAPSHOT_EVERY = 20  # so that the state is in a snapshot, and in the entries behind it
    save_keys(Path("mesh.key"), KeyFile((make_key(),)))
    (project := scratch / "project").mkdir()
    (project / "job.py").write_text(JOB)
    (project / ".env").write_text(DOTENV)
    os.environ["FROM_SHELL"] = EXPORTED
    os.environ["MESHNODE_RUNS"] = os.environ["MESHNODE_RUNS"].replace(":///runs.db", f":///{Path.cwd()}/runs.db")
    async with host_in(Path(), scratch) as node:
        for name, value in VARIABLES.items():
            await node.variables.register(name, type(value), type(value)())
        await node.variables.register("may_succeed", bool, False)
        chosen = await select_large_demo(node, scratch)
        results = await results_of(await node.jobs.submit(["job.py"], folder=project, name="parent", by="me"))
        for name, value in VARIABLES.items():
            await node.variables.set(name, value)
        reported = {"results": results, "rounds": rounds_of(node), "digest": chosen.digest}
        reported["proof"] = msgspec.to_builtins(chosen.proof)
    async with running() as model:
        output = await asyncio.to_thread(run_exec, scratch, model.base, "--name", "in-place")
        return reported | {"base": model.base, "output": output}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        Path("told.json").write_text(json.dumps(asyncio.run(write(Path(directory))), indent=1) + "\n")
