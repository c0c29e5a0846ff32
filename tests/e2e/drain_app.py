"""Work that blocks until the test creates the file `release` in a given folder."""

from __future__ import annotations

import asyncio
import multiprocessing
import signal
import subprocess
import time
from pathlib import Path

import meshnode

app = meshnode.App()
LARGE = 8 << 20  # sent in many chunks


def block(folder, name):
    Path(folder, name).touch(exist_ok=False)  # fails if the work is run again
    while not Path(folder, "release").exists():
        time.sleep(0.01)


@app.program("blocks")
def blocks():
    def run(inputs, session):
        block(inputs["folder"], "task")
        return {"answer": session.models.chat("own", "Still there?").text}

    return run


@app.handler("large")
async def large(folder, _context):
    await asyncio.to_thread(block, folder, "handler")
    return bytes(LARGE)


@app.program("terminates_children")
def terminates_children():
    def run(_inputs):
        forked = multiprocessing.get_context("fork").Process(target=signal.pause)
        forked.start()
        forked.terminate()
        forked.join()
        with subprocess.Popen(["sleep", "600"]) as executed:
            executed.terminate()
        return {"forked": forked.exitcode, "executed": executed.returncode}

    return run
