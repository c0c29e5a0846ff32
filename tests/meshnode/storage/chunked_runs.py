"""Writes runs whose values are large enough to be stored in chunks."""

import random

from msgspec.structs import replace

from meshnode.storage.copies import Delta, Part
from meshnode.storage.runs import Finished, new_run

DATA = random.Random(0).randbytes(300_000)


def put(store, run_id, value, state="done", *, may_chunk=True):
    run = replace(new_run("job.py", "job", {"detached": True}, run_id), state=state)
    delta = Delta(run, True, [Part(1, value)], [Finished(0, b"", 0.0, False, value)])
    store.write(run_id, 0, delta, may_chunk=may_chunk)
