"""Writes state format 7, result files, stopped demo selections and a job with a selection in the current directory.

`write_store.py` runs it with a release's code, and the tests call its helpers with today's.
"""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import meshnode
from consensus.machines import variables
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.models.embedded.server import running
from meshnode.shipping.bundle import file_of
from meshnode.state.replication import replica
from meshnode.storage import open_runs
from meshnode.workers.deploy.sender import push
from tests.compatibility.scripts_store import results_of
from tests.support.waiting import until

EXAMPLES = [{"question": f"word {number}", "answer": f"WORD {number}"} for number in range(40)]
OPTIONS = {"k": 2, "runs": 24}
#: Both programs are right only with demos. While the file HOLD exists, no run of "upper" ends.
#: An import statement would put DSPy's release into the app's version, and so into the key of the job's selection.
APP = """
import os, time, meshnode
app = meshnode.App()

@app.program("upper")
def upper():
    def run(inputs, session, state=None):
        while os.path.exists(os.environ.get("HOLD", "")):
            time.sleep(0.02)
        session.models.chat("small", inputs["question"], max_tokens=2)
        if inputs["question"] == "fails":
            raise ValueError("not yet")
        return {"answer": inputs["question"].upper() if (state or {}).get("demos") else "?"}
    return run

@app.program("module")
def module():
    dspy = __import__("dspy")

    class Upper(dspy.Module):
        def __init__(self):
            self.predict = dspy.Predict("question -> answer")

        def forward(self, question):
            with dspy.context(lm=dspy.utils.DummyLM([{"answer": question.upper() if self.predict.demos else "?"}])):
                return self.predict(question=question)
    return Upper()
"""
JOB = f"""
import sys, meshnode
with meshnode.connect() as mesh:
    may_succeed = mesh.variables.get("may_succeed", consistency="linearizable")
    progress = []
    chosen = mesh.demos.select("upper", {EXAMPLES[:8]}, on_progress=progress.append, **{OPTIONS})
    print("RESULT", chosen.round_id, chosen.digest, "selected" if progress else "reused")
    sys.exit(not may_succeed)
"""
SAVE = """
import json, dspy
from app import module
from meshnode.dspy import Optimize
train = [dspy.Example(one).with_inputs("question") for one in json.load(open("data.json"))]
optimizer = Optimize(dspy.evaluate.answer_exact_match, max_trials=2, max_demos=2)
optimizer.compile(module(), trainset=train).save("saved.json")
"""
RESULT_FILES = ("selected.json", "optimized.json", "saved.json")


@asynccontextmanager
async def host_in(folder, scratch, *, has_model=True):
    """Yield the node whose data is in `folder`, with the app on it and on a second node, which a round needs."""
    (scratch / "project").mkdir()
    (scratch / "project/job.py").write_text(JOB)
    async with running() as model:
        models = {"small": {"base": model.base, "price_input": 1000, "price_output": 2000}} if has_model else {}
        common = {"port": 0, "workers": 1, "key_file": folder / "mesh.key", "models": models}
        config = meshnode.Config(name="host", data_dir=folder / "data", accept_apps=scratch / "host", **common)
        async with meshnode.Node(config) as node:
            seeds = [node.ready["gossip"]]
            guest = meshnode.Config(name="guest", voter="never", seeds=seeds, accept_apps=scratch / "guest", **common)
            async with meshnode.Node(guest):
                await until(lambda: len(node.members()) == 2)
                await push(node.mesh, [file_of("app.py", APP.encode())], (), {})
                await until(lambda: len([one for one in node.members() if "upper" in one.programs]) == 2)
                yield node


async def state_of(node):
    """Return what the commands of format 7 have changed."""
    await node.mesh.state.barrier("linearizable")
    machine = node.mesh.state.machine
    names = [f"{name}-{where}" for name in ("set", "swapped", "removed") for where in ("snapshot", "log")]
    return {
        "format": machine.format,
        "variables": {name: await node.variables.get(name, None) for name in names},
        "earlier": machine.run_accounts.earlier,
        "closed": sorted(machine.ledger.closed),
        "runs": {one.spec.name: [one.status, one.budget, one.retry_failed] for one in machine.runs},
    }


async def write_fenced(node, where):
    """Apply each kind of fenced write, and have one rejected because its session has ended."""
    for name in ("set", "swapped", "removed"):
        await node.variables.register(f"{name}-{where}", int, 0)
    async with node.session() as session:
        await session.variables.set(f"set-{where}", 1)
        await session.variables.cas(f"swapped-{where}", 0, 2)
        await session.variables.unregister(f"removed-{where}")
        late = variables.fenced(variables.Set(f"set-{where}", -1), session._live_id())
    with suppress(meshnode.MeshError):
        await node.mesh.state.propose(late)


async def charge_and_end_retry(node, hold, where):
    """Give a finished run its first budget with a retry, and cancel that."""
    run = await node.detached.evaluate("upper", [{"question": "fails", "answer": ""}, EXAMPLES[0]], name=where)
    await run.wait(60)
    hold.touch()
    await run.resume(budget_usd=5, retry_failed=True)
    await until(lambda: node.mesh.state.machine.run_accounts.earlier.get(run.id), "ChargeRun", 60)
    cancelling = asyncio.create_task(run.cancel())
    await until(lambda: not node.mesh.state.machine.runs.get(run.id).retry_failed, "EndRetry", 60)
    hold.unlink()
    await cancelling
    await run.wait(60)


async def interrupt_selection(node, hold, phase):
    """Cancel a selection in a phase, as Ctrl-C does. Return its run, and its decision if it has one."""
    run_ids = []

    def on_progress(progress):
        if progress.phase == phase:
            hold.touch()

    selecting = asyncio.create_task(
        node.demos.select("upper", EXAMPLES, on_progress=on_progress, on_run=run_ids.append, **OPTIONS)
    )
    await until(hold.exists, phase, 60)
    with closing(open_runs(os.environ["MESHNODE_RUNS"])) as store:
        await until(lambda: phase != "decided" or store.load_checkpoint(run_ids[0]), "the stored decision", 60)
        selecting.cancel()
        await asyncio.gather(selecting, return_exceptions=True)
        checkpoint = store.load_checkpoint(run_ids[0])
    hold.unlink()
    assert (checkpoint is not None) == (phase == "decided")
    return {"run": run_ids[0], "round_id": checkpoint and json.loads(checkpoint.state)["round_id"]}


def write_files(node, scratch):
    """Write the result files of the two commands and of `Optimize`. Return the demos in each."""
    (scratch / "app.py").write_text(APP)
    (scratch / "data.json").write_text(json.dumps(EXAMPLES))
    (scratch / "token").touch(0o600)
    (scratch / "token").write_text(node.token)
    environment = os.environ | {"MESHNODE_RUNS": f"sqlite:///{scratch}/other.db", "MESHNODE_TOKEN_FILE": "token"}

    def run(*arguments):
        subprocess.run([sys.executable, *arguments], cwd=scratch, env=environment, check=True)

    for line in (
        f"demos select module data.json -k 2 --out selected.json --node {node.ready['http']}",
        "optimize module data.json --metric exact --max-trials 2 --demos 2 --out optimized.json"
        " --app app:app --no-mesh",
    ):
        run("-m", "meshnode", *line.split())
    run("-c", SAVE)
    for name in RESULT_FILES:
        Path(name).write_bytes((scratch / name).read_bytes())
    return {name: json.loads(Path(name).read_text())["predict"]["demos"] for name in RESULT_FILES}


async def write(scratch):
    """Write the data, and return what the release reports about it."""
    save_keys(Path("mesh.key"), KeyFile((make_key(),)))
    hold = scratch / "hold"
    os.environ |= {"HOLD": str(hold), "MESHNODE_RUNS": f"sqlite:///{Path.cwd()}/runs.db"}
    async with host_in(Path(), scratch) as node:
        await node.variables.register("may_succeed", bool, False)
        reported = {"files": await asyncio.to_thread(write_files, node, scratch)}
        job = await node.jobs.submit(["job.py"], folder=scratch / "project", name="job", by="me")
        reported["results"] = await results_of(job)
        reported["stopped"] = {one: await interrupt_selection(node, hold, one) for one in ("commitments", "decided")}
        paused = await node.detached.select_demos("upper", EXAMPLES, name="paused", budget_usd=0.05, **OPTIONS)
        with suppress(meshnode.errors.BudgetUsedUp):
            await paused.wait(60)
        assert paused.status == "paused"
        for where, entries in (("snapshot", 1), ("log", 50_000)):
            replica.SNAPSHOT_EVERY = entries
            await charge_and_end_retry(node, hold, where)
            await write_fenced(node, where)
        return reported | {"state": await state_of(node)}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        Path("told.json").write_text(json.dumps(asyncio.run(write(Path(directory))), indent=1) + "\n")
