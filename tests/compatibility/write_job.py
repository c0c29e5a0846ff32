"""Runs the stored job. `write_store.py` runs it with a release's code, to write `stored_job/RELEASE.db`."""

import asyncio
import os
import sys
from pathlib import Path

import meshnode
from meshnode.jobs.request import package
from meshnode.models.embedded.server import running

PROJECT = Path(__file__).parent / "stored_job" / "project"


async def run_job(**options):
    """Return the job's result and output. MESHNODE_RUNS names the store."""
    async with running() as model:
        config = meshnode.Config(name="keeper", port=0, http=False, models={"small": {"base": model.base}})
        async with meshnode.Node(config) as node:
            output = []
            job, error = await node.jobs.run_here(package(["run.sh"], PROJECT, {"by": "me", **options}), output.append)
            assert error is None, output
            return await job.result(), "".join(output)


if __name__ == "__main__":
    store = Path(sys.argv[1]).resolve()
    os.environ["MESHNODE_RUNS"] = f"sqlite:///{store}"
    store.with_suffix(".txt").write_text(asyncio.run(run_job(name="stored"))[1])
