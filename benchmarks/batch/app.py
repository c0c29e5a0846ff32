"""The map job as a meshnode app."""

import meshnode
from benchmarks.batch import job

app = meshnode.App()


@app.program("label")
def label():
    return lambda inputs, session=None: job.label(inputs)  # noqa: ARG005
