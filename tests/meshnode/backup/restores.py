"""Restores a backup into a node of a `Lab`, and reads the records of its runs."""

import asyncio
import io
import shutil

import pytest

from meshnode.backup.restore import restore_backup, verify_backup
from tests.meshnode.backup.backups import file_of
from tests.meshnode.detached.lab import EXAMPLES


@pytest.fixture
async def server(lab, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{lab.folder}/a.db")
    return await lab.start("a", data_dir=lab.folder / "a")


async def submit(node):
    return await node.detached.evaluate("echo", EXAMPLES)


async def restore(lab, backup, name="a", *, loses_state=False, loses_store=False):
    if name in lab.nodes.running:
        await lab.nodes.running.pop(name).stop()
    if loses_state:
        shutil.rmtree(lab.folder / name)
    if loses_store:
        for file in lab.folder.glob(f"{name}.db*"):
            file.unlink()
    file = io.BytesIO(file_of(*backup))
    url = f"sqlite:///{lab.folder}/{name}.db"
    restored = await asyncio.to_thread(restore_backup, file, verify_backup(file), lab.folder / name, url)
    node = await lab.start(name, data_dir=lab.folder / name)
    await node.mesh.state.barrier("linearizable")
    return node, restored.ended


async def restore_on_new_disk(lab, backup):
    file = io.BytesIO(file_of(*backup))
    url = f"sqlite:///{lab.folder}/new.db"
    await asyncio.to_thread(restore_backup, file, verify_backup(file), lab.folder / "new", url)
    return await lab.start("new", data_dir=lab.folder / "new")


def record_of(node, run):
    return node.mesh.state.machine.runs.get(run.id)


def holders_of(node, run):
    return [copy.node for copy in record_of(node, run).copies]
