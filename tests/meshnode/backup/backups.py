"""Stores runs, takes backups and encodes backup files."""

from meshnode.backup.collect import Backups
from meshnode.backup.records import SIGNATURE, RecordEncoder
from meshnode.storage.runs import MESH, Finished


def file_of(*records):
    encoder = RecordEncoder()
    return SIGNATURE + b"".join(map(encoder.encode, records))


def fill(store, run_id, mesh_id, rows, state="done"):
    store.create_run("qa", settings={MESH: mesh_id, "seed": 2**70}, run_id=run_id)
    store.append_metric(run_id, "score", 0.5, step=1)
    store.checkpoint(run_id, 4, b"state")
    store.add_finished(run_id, [Finished(index, b"d", 1.0, False, b"x" * 100) for index in range(rows)])
    if state != "running":
        store.end_run(run_id, state, {"score": rows})


async def take(node):
    return [record async for record in Backups(node.mesh, lambda: node.mesh_id, None).take(1, [])]
