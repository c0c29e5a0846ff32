"""A program that causes a warning inside its tasks."""

import time
from pathlib import Path

import meshnode
from meshnode.core.run_warnings import warn

app = meshnode.App()


@app.program("qa")
def qa():
    def run(inputs, state=None):
        if "gate" not in inputs:
            warn("the task has a doubt")
        while not Path(inputs.get("gate", ".")).exists():
            time.sleep(0.02)
        return {"answer": "b"}

    return run
