"""Nodes that accept jobs, and functions that follow a job."""

import asyncio
import json
import sqlite3
from contextlib import closing, suppress

import pytest

from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.errors import MeshTimeout
from tests.meshnode.jobs.scripts import GATED
from tests.meshnode.nodes import sees_voters
from tests.support.waiting import until


class Lab:
    def __init__(self, nodes, folder):
        self.nodes, self.folder, self.gate = nodes, folder, folder / "gate"
        (folder / "project").mkdir()
        save_keys(folder / "mesh.key", KeyFile((make_key(),)))

    async def start(self, name, accepts=True, **settings):
        url, apps = f"sqlite:///{self.folder / name}.db", self.folder / name if accepts else None
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("MESHNODE_RUNS", url)
            node = await self.nodes.start(
                name, key_file=self.folder / "mesh.key", accept_apps=apps, workers=1, **settings
            )
        node.detached.store.url = url
        running = self.nodes.running
        await until(lambda: all(running.keys() <= {seen.name for seen in one.members()} for one in running.values()))
        if list(running) == ["a", "b", "c"]:
            for one in self.nodes.running.values():
                await sees_voters(one, 3)
        return node

    async def submit(self, node, script=GATED, *arguments, **options):
        (self.folder / "project/job.py").write_text(script)
        command = ["job.py", *arguments]
        return await node.jobs.submit(command, folder=self.folder / "project", env={"GATE": str(self.gate)}, **options)

    def parts(self, name):
        with closing(sqlite3.connect(self.folder / f"{name}.db")) as connection:
            return dict(connection.execute("SELECT number, data FROM meshnode_parts").fetchall())


async def log_of(job):
    return "".join([text async for text in job.logs()])


async def started(job, count=1):
    """Wait for the script's line from `count` attempts, and return the words of each."""
    text = ""
    async for piece in job.logs(follow=True):
        text += piece
        if len(lines := [line.split() for line in text.splitlines() if line.startswith("started")]) == count:
            return lines
    raise AssertionError(f"the job ended: {await job.progress()}\n{text}")


async def reason_of(job, part):
    while part not in (status := await job.progress()).reason:  # noqa: ASYNC110 - a status has no change feed
        await asyncio.sleep(0.05)
    return status


async def finish(job):
    with suppress(MeshTimeout):
        await job.wait(40)
    result, log = await job.stored.result(), await log_of(job)
    assert result.exit_code == 0, log
    return result, log, [json.loads(line[7:]) for line in log.splitlines() if line.startswith("RESULT ")]
