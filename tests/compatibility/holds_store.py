"""Writes state format 8, searches for the number of demos, paused runs and replayable calls in the current directory.

`write_store.py` runs it with a release's code, and the tests call its helpers with today's.
"""

import asyncio
import json
import os
import secrets
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import msgspec

import meshnode
from consensus.machines import sessions
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.shipping.bundle import file_of
from meshnode.state.replication import replica
from meshnode.workers.deploy.sender import push
from tests.compatibility import results_store
from tests.compatibility.results_store import EXAMPLES, host_in
from tests.meshnode.models.stub import Stub, chat_handler, whole
from tests.support.waiting import until

PARTS = ("snapshot", "log")  # of the replicated state; each is also a held name
WAITERS = ("d", "c", "b", "a")  # oldest first, which is not the order of their ids
SELECTION = {"k": "auto", "tolerate": 0}
OPTIMIZATION = {"metric": "exact", "max_demos": "auto"}
#: "typed" is right only with its examples' originals. "steps" needs a teacher, because no example has a draft.
PROGRAMS = """
dspy = __import__("dspy")  # an import statement would tie the stored runs to one release of DSPy

@app.program("typed")
def typed():
    class Typed(dspy.Module):
        def forward(self, value, label=""):
            while os.path.exists(os.environ.get("HOLD", "")):
                time.sleep(0.02)
            return dspy.Prediction(answer=label or getattr(value, "url", type(value).__name__))
    return Typed()

@app.program("steps")
def steps():
    class Steps(dspy.Module):
        def __init__(self):
            self.first = dspy.Predict("question -> draft")
            self.second = dspy.Predict("draft -> answer")

        def forward(self, question):
            is_right = question[-1] in "012" or any("draft" in one for one in self.second.demos)
            responses = [{"draft": question}, {"answer": question.upper() if is_right else "?"}]
            with dspy.context(lm=dspy.utils.DummyLM(responses)):
                return self.second(draft=self.first(question=question).draft)
    return Steps()
"""
APP = results_store.APP + PROGRAMS
NAMED_SESSION = """
import sys, meshnode
from app import app
with meshnode.connect(sys.argv[1], key_file=sys.argv[2], app=app) as mesh, mesh.session(run="named") as session:
    print(mesh.remote("steps")(question="word 1").answer, session.resumed)
"""
UPLOAD = """
import os, sys, httpx
with httpx.Client(base_url=os.environ["OPENAI_BASE_URL"]) as client:
    file_id = client.post(sys.argv[1] + "/files", files={"file": ("a.pdf", b"report")}).json()["id"]
    message = {"role": "user", "content": [{"type": "file", "file": {"file_id": file_id}}]}
    response = client.post("chat/completions", json={"model": "gpt-4o", "messages": [message]})
    print(response.json()["choices"][0]["message"]["content"])
"""


async def deploy_app(node):
    await push(node.mesh, [file_of("app.py", APP.encode())], (), {})
    await until(lambda: all("steps" in one.programs for one in node.members() if one.state == "alive"), "the app", 60)


async def run_python(scratch, *arguments, **variables):
    """Return the output of a Python process."""
    options = {"cwd": scratch, "env": os.environ | variables, "text": True}
    return (await asyncio.to_thread(subprocess.check_output, [sys.executable, *arguments], **options)).strip()


async def call_in_named_session(node, folder, scratch):
    """Return the answer of a forward, and the number of forwards that were replayed."""
    (scratch / "app.py").write_text(APP)
    return await run_python(scratch, "-c", NAMED_SESSION, node.ready["gossip"], folder / "mesh.key")


async def exec_upload(scratch, base, *options):
    """Upload a file under `meshnode exec`, and return the response about it from the model server at `base`."""
    uploaded = whole(200, json.dumps({"id": f"file-{secrets.token_hex(8)}"}).encode())
    (scratch / "upload.py").write_text(UPLOAD)
    async with Stub(uploaded) as files:  # uploads are never replayed
        command = ["-m", "meshnode", "exec", "--no-mesh", *options, "--", sys.executable, "upload.py", files.base]
        return await run_python(scratch, *command, OPENAI_BASE_URL=base)


async def state_of(node):
    """Return the effects of the commands of format 8, and the pause and the warnings of each run."""
    await node.mesh.state.barrier("linearizable")
    machine = node.mesh.state.machine
    runs = {one.spec.name: await node.detached.handle_of(one).progress() for one in machine.runs}
    state = {
        "format": machine.format,
        "holders": {name: [machine.variables.owner(name), await node.variables.get(name)] for name in PARTS},
        "tokens": {name: machine.variables.get(name).version for name in PARTS},
        "sessions": {one.id: one.metadata for one in machine.sessions},
        "rounds": {one.id: [one.format, one.phase, one.rules, len(one.candidates)] for one in machine.rounds},
        "runs": {name: {"pause": one.pause, "warnings": one.warnings} for name, one in runs.items()},
    }
    return as_json(state)


def as_json(value):
    return json.loads(msgspec.json.encode(value))


@asynccontextmanager
async def four_validators(node, scratch):
    """Add two nodes. Fewer than four tolerate no liar anyway, so their rounds have an earlier format."""
    common = {"port": 0, "workers": 1, "key_file": "mesh.key", "voter": "never", "seeds": [node.ready["gossip"]]}
    async with AsyncExitStack() as nodes:
        for name in ("third", "fourth"):
            config = meshnode.Config(name=name, accept_apps=scratch / name, **common)
            await nodes.enter_async_context(meshnode.Node(config))
        await until(lambda: len(node.members()) == 4)
        await deploy_app(node)
        yield


async def hand_over(node, name):
    """Pass a name on by a release and by a forced failover. The waiters' sessions outlast the node, as in a crash."""
    async with node.hold(name):
        for waiter in WAITERS:
            metadata = {sessions.AWAITS: name, sessions.WRITER: waiter}
            await node.mesh.state.propose(sessions.Start(f"{name}-{waiter}", waiter, sessions.MAX_TTL_MS, metadata))
    await node.variables.unregister(name)


async def pause_runs(node, hold):
    """Pause an evaluation of typed examples before its last rows, and let budgets pause two searches."""
    import dspy

    url = "data:image/png;base64," + "AAAA" * 80  # so long that its original refers to the plain field
    values = [(dspy.Image(url), url), (dspy.History(messages=[{"question": "a"}]), "History")]
    examples = [dspy.Example(value=one, label="leaked", answer=answer).with_inputs("value") for one, answer in values]
    hold.touch()
    typed = await node.detached.evaluate("typed", examples * 3, name="typed", metric="exact")
    await typed.pause()
    hold.unlink()
    selection = await node.detached.select_demos("upper", EXAMPLES, name="selection", budget_usd=0.05, **SELECTION)
    optimization = await node.detached.optimize("upper", EXAMPLES, name="optimization", budget_usd=0.2, **OPTIMIZATION)
    for run in (selection, optimization):
        with suppress(meshnode.errors.BudgetUsedUp):
            await run.wait(60)
        assert run.status == "paused"


async def write(scratch):
    """Write the data, and return what the release reports about it."""
    folder = Path.cwd()
    save_keys(folder / "mesh.key", KeyFile((make_key(),)))
    hold = scratch / "hold"
    os.environ |= {"HOLD": str(hold), "MESHNODE_RUNS": f"sqlite:///{folder}/runs.db"}
    async with Stub(chat_handler("recorded")) as vendor:
        await exec_upload(scratch, vendor.base, "--name", "upload")
    async with host_in(Path(), scratch) as node, four_validators(node, scratch):
        assert await call_in_named_session(node, folder, scratch) == "WORD 1 0"
        optimized = await node.optimize("steps", EXAMPLES, **OPTIMIZATION)
        await pause_runs(node, hold)

        replica.SNAPSHOT_EVERY = 1
        await hand_over(node, "snapshot")
        selected = await node.demos.select("upper", EXAMPLES, **SELECTION)
        index = node.mesh.state.machine.index
        await node.variables.register("after_snapshot", int, 0)
        await until(lambda: any(int(one.name.split("-")[0]) >= index for one in folder.rglob("*.snapshot")))

        replica.SNAPSHOT_EVERY = 50_000
        await hand_over(node, "log")
        (scratch / "data.json").write_text(json.dumps(EXAMPLES))
        (scratch / "token").touch(0o600)
        (scratch / "token").write_text(node.token)
        line = f"demos select module data.json -k auto --tolerate 0 --out selected.json --node {node.ready['http']}"
        await run_python(scratch, "-m", "meshnode", *line.split(), MESHNODE_TOKEN_FILE="token")
        (folder / "selected.json").write_bytes((scratch / "selected.json").read_bytes())
        return {
            "base": vendor.base,
            "state": await state_of(node),
            "selected": {name: getattr(selected, name) for name in ("run", "round_id", "demos", "tolerated", "sizes")},
            "optimized": {name: getattr(optimized, name) for name in ("run", "state", "score", "kinds")},
        }


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        Path("told.json").write_text(json.dumps(as_json(asyncio.run(write(Path(directory)))), indent=1) + "\n")
