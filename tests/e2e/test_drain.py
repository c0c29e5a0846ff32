"""SIGTERM lets running work finish, also when every process of the node receives it."""

from __future__ import annotations

import asyncio
import os
import signal
import sys

import pytest

import meshnode
from tests.e2e.conftest import PATIENCE_S, processes_with
from tests.e2e.drain_app import LARGE
from tests.meshnode.models.stub import Stub, completion
from tests.support.waiting import until


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="finds the node's processes in /proc")
async def test_running_work_finishes_when_the_whole_cgroup_gets_sigterm(cluster, tmp_path):
    async with Stub(completion("yes")) as stub:
        arguments = ("--model", f"own={stub.base}")
        box = await asyncio.to_thread(cluster.start, "box", app="tests.e2e.drain_app:app", arguments=arguments)
        async with meshnode.Node(meshnode.Config(port=0, role="client", http=False, seeds=[box.seed])) as client:
            exit_codes = await client.ecosystems.call("terminates_children", {})
            assert exit_codes == {"forked": -signal.SIGTERM, "executed": -signal.SIGTERM}
            task = asyncio.ensure_future(client.ecosystems.call("blocks", {"folder": str(tmp_path)}))
            call = asyncio.ensure_future(client.call("box", "large", str(tmp_path), timeout_s=PATIENCE_S))
            await until(lambda: (tmp_path / "task").exists() and (tmp_path / "handler").exists())
            children = set(processes_with("TMPDIR", cluster.environment["TMPDIR"])) - {box.process.pid}
            assert children
            for pid in (box.process.pid, *children):
                os.kill(pid, signal.SIGTERM)
            await until(lambda: not any(member.slots for member in client.members()), "the slots to be withdrawn")
            with pytest.raises(meshnode.Closed, match="box is leaving") as rejected:
                await client.call("box", "large", str(tmp_path))
            assert rejected.value.retry_after_s > 0
            (tmp_path / "release").touch()
            assert await task == {"answer": "yes"}
            assert len(await call) == LARGE
            assert await asyncio.to_thread(box.process.wait, PATIENCE_S) == 0
