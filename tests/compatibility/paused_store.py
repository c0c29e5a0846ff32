"""Writes a run of each kind, paused by its budget, in the current directory.

`write_store.py` runs it with a release's code, and the tests call its helpers with today's.
That release also finishes a copy of the runs, which shows what later ones must return, and how much they may pay.
"""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import meshnode
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.shipping.bundle import file_of
from meshnode.workers.deploy.sender import push
from tests.acceptance.runs.vendor import Vendor
from tests.support.waiting import until

REQUESTS = 12  # of an evaluation or a script; each costs a cent
AMPLE_USD = 50
TIMEOUT_S = 120
#: `exec` replays only the responses of the same URL. This port is below the ephemeral ones and those of `free_base`.
VENDOR_PORT = 9317
#: The vendor attributes its bill by the first word of a prompt. Without demos, every fourth answer is wrong.
APP = """
import meshnode
app = meshnode.App()

def number_in(example):
    return example["question"].split()[-1]

@app.program("qa")
def qa():
    def run(inputs, session, state=None):
        demos = ",".join(map(number_in, (state or {}).get("demos", [])))
        prompt = f"{inputs['payer']} {number_in(inputs)}|{demos}"
        return {"answer": session.models.chat("gpt", prompt, max_tokens=2).text}
    return run
"""
SCRIPT = f"""
import json, os, sys, urllib.request

def ask(number):
    message = dict(role="user", content=f"{{sys.argv[1]}} {{number}}|")
    body = json.dumps(dict(model="gpt", max_tokens=2, messages=[message])).encode()
    response = json.load(urllib.request.urlopen(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body))
    return response["choices"][0]["message"]["content"]

first = int(sys.argv[2])
print("RESULT", *map(ask, range(first, first + {REQUESTS})))
"""


class FixedVendor(Vendor):
    """A vendor whose URL is the same in every process."""

    def __init__(self):
        super().__init__()
        self._stub.port = VENDOR_PORT


@dataclass
class Site:
    """A running mesh with its vendors. teacher: the vendor of the stronger model."""

    node: meshnode.Node
    vendor: Vendor
    teacher: Vendor
    project: Path

    def paid(self, payer):
        """Return the prompts that each vendor has billed to a payer."""
        vendors = {"gpt": self.vendor, "teacher": self.teacher}
        return {
            model: sorted(charge.prompt for charge in vendor.bill if charge.payer == payer)
            for model, vendor in vendors.items()
        }

    async def run_exec(self, *options):
        """Run the script under `meshnode exec`, and return the ended process."""
        script = [sys.executable, "script.py", "exec", "0"]
        command = [sys.executable, "-m", "meshnode", "exec", "--no-mesh", *options, "--", *script]
        environment = os.environ | {"OPENAI_BASE_URL": self.vendor.url}
        return await asyncio.to_thread(
            subprocess.run, command, cwd=self.project, env=environment, capture_output=True, text=True
        )


@asynccontextmanager
async def site_in(folder, scratch):
    """Yield the site whose data is in `folder`. The app is on a second node too, which a demo selection needs."""
    project = scratch / "project"
    project.mkdir(parents=True)
    (project / "script.py").write_text(SCRIPT)
    with FixedVendor() as vendor, Vendor() as teacher:
        models = vendor.models | {"teacher": teacher.models["gpt"]}
        common = {"port": 0, "workers": 1, "key_file": folder / "mesh.key"}
        host = meshnode.Config(
            name="host", data_dir=folder / "data", accept_apps=scratch / "host", models=models, **common
        )
        async with meshnode.Node(host) as node:
            seeds = [node.ready["gossip"]]
            guest = meshnode.Config(name="guest", voter="never", seeds=seeds, accept_apps=scratch / "guest", **common)
            async with meshnode.Node(guest):
                await until(lambda: len(node.members()) == 2)
                await push(node.mesh, [file_of("app.py", APP.encode())], (), {})
                await until(lambda: len([one for one in node.members() if "qa" in one.programs]) == 2)
                yield Site(node, vendor, teacher, project)


def examples(payer, count):
    return [
        {"payer": payer, "question": f"Is part{number} of order{number} in box {number}", "answer": f"a{number}"}
        for number in range(count)
    ]


def untidy_examples(payer):
    """Return examples with near-copies and a blank label, which search version 7 treats in its own way."""
    tidy = examples(payer, 40)
    copies = [one | {"question": f"Re: {one['question']}"} for one in tidy[:6]]
    tidy[-1]["answer"] = ""
    return tidy + copies


async def pause_runs(site):
    """Start a run of each kind with a budget that is too small. Return their ids."""
    detached = site.node.detached
    jobs = site.node.jobs
    search = {"metric": "exact", "teacher": "teacher"}
    script = {"folder": site.project, "by": "me"}
    runs = {
        "evaluation": await detached.evaluate("qa", examples("evaluation", REQUESTS), metric="exact", budget_usd=0.05),
        "optimization": await detached.optimize(
            "qa", untidy_examples("optimization"), max_trials=5, max_demos=2, parallel=1, budget_usd=0.4, **search
        ),
        "selection": await detached.select_demos(
            "qa", untidy_examples("selection"), k=2, runs=40, budget_usd=0.2, **search
        ),
        "job": await jobs.submit(["script.py", "job", "0"], budget_usd=0.05, **script),
        "sweep": await jobs.sweep(
            ["script.py", "sweep", "{first}"], each={"first": [0, REQUESTS]}, budget_usd=0.1, **script
        ),
    }
    for kind, run in runs.items():
        with suppress(meshnode.errors.BudgetUsedUp):
            await run.wait(TIMEOUT_S)
        assert (await run.progress()).status == "paused", kind
    stopped = await site.run_exec("--name", "stopped", "--budget-usd", "0.05", "--price", "gpt=0,5000")
    assert "--reuse" in stopped.stderr, stopped.stderr
    return {kind: run.id for kind, run in runs.items()} | {"exec": "stopped"}


async def finish(site, kind, run_id):
    """Continue a run with an ample budget, and return its outcome."""
    if kind == "exec":
        ended = await site.run_exec("--reuse", run_id)
        assert ended.returncode == 0, ended.stderr
        return results_in(ended.stdout)
    if kind == "sweep":
        run = await site.node.jobs.get_sweep(run_id)
    else:
        run = await site.node.detached.get(run_id)
    assert (await run.progress()).status == "paused"
    await run.resume(budget_usd=AMPLE_USD)
    result = await run.wait(TIMEOUT_S)
    assert (await run.progress()).status == "done"
    if kind == "evaluation":
        return {"score": result.score, "answers": [row.prediction["answer"] for row in result.results]}
    if kind == "optimization":
        return {"score": result.score, "state": result.state, "trials": [one.score for one in result.trials]}
    if kind == "selection":
        return {"decided": result.decided, "demos": len(result.demos), "tested": result.held_out.examples}
    if kind == "job":
        return await results_of(run)
    return [await results_of(job) for job in run.jobs]


async def results_of(job):
    return results_in("".join([text async for text in job.logs()]))


def results_in(output):
    return [line for line in output.splitlines() if line.startswith("RESULT")]


async def write(scratch):
    """Write the data. Return each run's id and bill, and the outcome and the further bill of its copy."""
    save_keys(Path("mesh.key"), KeyFile((make_key(),)))
    os.environ["MESHNODE_RUNS"] = f"sqlite:///{Path.cwd()}/runs.db"
    async with site_in(Path.cwd(), scratch / "first") as site:
        run_ids = await pause_runs(site)
    reported = {kind: {"run": run_id, "paid": site.paid(kind)} for kind, run_id in run_ids.items()}

    copy = shutil.copytree(Path.cwd(), scratch / "copy")
    os.environ["MESHNODE_RUNS"] = f"sqlite:///{copy}/runs.db"
    async with site_in(copy, scratch / "second") as site:
        for kind, run_id in run_ids.items():
            reported[kind]["outcome"] = await finish(site, kind, run_id)
            reported[kind]["paid_later"] = site.paid(kind)
    return reported


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        Path("told.json").write_text(json.dumps(asyncio.run(write(Path(directory)))) + "\n")
