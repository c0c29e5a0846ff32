"""The bills of unmodified DSPy scripts with and without economy mode, from a simulated vendor that keeps its own.

    python -m benchmarks.jobs.economy [evaluate] [react] [gepa] [mipro] [search] [--threads N] [--examples N]

The bills follow from the vendors' documented rules; see `billing_vendor`. No vendor is called.
"""

import argparse
import asyncio
import json
import os
import shutil
import tempfile
import urllib.request
from pathlib import Path

import meshnode
from benchmarks.measure import process
from examples.processes import Processes
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.core.logs import configure_logs

WORKLOADS = ("evaluate", "react", "gepa", "mipro", "search")
MODELS = {"gpt": "openai/gpt-6.1-terra", "claude": "anthropic/claude-sonnet-5-5"}


def take_bill(vendor):
    with urllib.request.urlopen(f"{vendor}/bill", timeout=30) as response:
        return json.load(response)


async def run(client, vendor, folder, command, *, economy):
    """Return the vendor's bill, the job's receipt and the digest of its final program and predictions."""
    variables = {"LITELLM_LOCAL_MODEL_COST_MAP": "True"}
    job = await client.jobs.submit(command, folder=folder, env=variables, budget_usd=500, economy=economy)
    result = await job.wait()
    assert (result.exit_code, result.totals.failed) == (0, 0), "".join([text async for text in job.logs()])[-2000:]
    return take_bill(vendor), result.receipt, next(one.sha256 for one in result.files if one.path == "outcome.json")


async def compare(client, vendor, folder, command):
    usual, _, expected = await run(client, vendor, folder, command, economy=False)
    bill, receipt, outcome = await run(client, vendor, folder, command, economy=True)
    errors = abs(receipt.usd / bill["usd"] - 1), abs(receipt.usual_usd / usual["usd"] - 1)
    print(
        f"{command[1]:8} {command[2]:27} {usual['responses']:5} responses:",
        f"{usual['usd']:6.2f} -> {bill['usd']:6.2f} USD ({1 - bill['usd'] / usual['usd']:.1%} saved);",
        f"flex {bill['flex'] / bill['responses']:.1%},",
        f"{bill.get('refused', 0)} refusals; the receipt is off by {errors[0]:.2%} with and {errors[1]:.2%} without;",
        "equal results" if outcome == expected else "DIFFERENT RESULTS",
        flush=True,
    )


async def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*")
    parser.add_argument("--model", choices=MODELS)
    parser.add_argument("--threads", type=int, default=8)
    parser.add_argument("--examples", type=int, default=40, help="for training, and as many for validation")
    options = parser.parse_args()
    if set(options.workloads) - set(WORKLOADS):
        parser.error(f"the workloads are {', '.join(WORKLOADS)}")
    configure_logs("error")
    with (
        tempfile.TemporaryDirectory(prefix="economy-") as directory,
        process("benchmarks.jobs.billing_vendor") as vendor,
        Processes(Path(directory)) as processes,
    ):
        os.environ.update(MESHNODE_RUNTIME_DIR=f"{directory}/run", MESHNODE_RUNS=f"sqlite:///{directory}/client.db")
        os.environ.update(OPENAI_BASE_URL=f"{vendor}/v1", ANTHROPIC_BASE_URL=vendor)
        os.environ.update(OPENAI_API_KEY="made-up-vendor-key", ANTHROPIC_API_KEY="made-up-vendor-key")
        save_keys(key := Path(directory, "mesh.key"), KeyFile((make_key(),)))
        flags = ["--port", "0", "--workers", "1", "--data-dir", f"{directory}/a", "--mesh-key", str(key)]
        flags += ["--accept-apps", f"{directory}/apps", "--provider", "openai", "--provider", "anthropic"]
        seed = (await processes.start("a", ["start", "--name", "a", *flags]).wait_ready(120))["gossip"]
        folder = shutil.copytree(Path(__file__).parent / "scripts", Path(directory, "project"))
        config = meshnode.Config(port=0, http=False, role="client", seeds=(seed,), key_file=key)
        async with meshnode.Node(config) as client:
            for workload in options.workloads or WORKLOADS:
                for model in [MODELS[options.model]] if options.model else MODELS.values():
                    command = ["workloads.py", workload, model, str(options.threads), str(options.examples)]
                    await compare(client, vendor, folder, command)


if __name__ == "__main__":
    asyncio.run(main())
