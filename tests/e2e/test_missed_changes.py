"""Watchers are notified of gaps after a pause, or when they request more history than is retained."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
from itertools import pairwise

import pytest

import meshnode
from tests.e2e.conftest import PATIENCE_S, Cluster

CHANGES = 200
WATCHER = f"""
import asyncio, json, sys, meshnode

async def main():
    config = meshnode.Config(name="watcher", seeds=[sys.argv[1]], port=0, role="client", http=False)
    async with meshnode.Node(config) as node:
        await node.variables.get("n", consistency="linearizable")
        watch = node.variables.watch("n")
        print(flush=True)
        async for change in watch:
            print(json.dumps([change.value, change.version, change.before, change.missed]), flush=True)
            if change.value == {CHANGES}:
                return

asyncio.run(main())
"""


def begin(command: list[str], cluster: Cluster) -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, *command], stdout=subprocess.PIPE, text=True, env=cluster.environment)


@pytest.mark.slow
async def test_paused_watcher_and_cli_report_missed_changes(cluster: Cluster) -> None:
    node = cluster.start("node-1", app=None, arguments=("--workers", "0"))
    config = meshnode.Config(name="writer", seeds=[node.seed], port=0, role="client", http=False, leave_timeout_s=0.1)
    async with meshnode.Node(config) as writer:
        await writer.variables.register("n", int, 0)
        await writer.variables.register("text", str, "")
        watcher = begin(["-c", WATCHER, node.seed], cluster)
        try:
            assert watcher.stdout is not None
            await asyncio.to_thread(watcher.stdout.readline)
            watcher.send_signal(signal.SIGSTOP)
            for value in range(1, CHANGES + 1):
                await asyncio.gather(
                    writer.variables.set("n", value), *[writer.variables.set("text", "x" * 60_000) for _ in range(3)]
                )
            watcher.send_signal(signal.SIGCONT)
            printed, _ = await asyncio.to_thread(watcher.communicate, timeout=PATIENCE_S)
        finally:
            watcher.kill()
            watcher.communicate()
        history = await writer.variables.history("n")
    seen = [json.loads(line) for line in printed.splitlines()]
    assert len(seen) < CHANGES, "the writes must overflow the retained history"
    for (_, last, _, _), (_, version, before, missed) in pairwise(seen):
        assert missed is None if before == last else last < missed[0] <= before <= missed[1] < version

    # The command reads the changes over HTTP.
    with begin(["-m", "meshnode", "vars", "watch", "n", "--after", "1"], cluster) as command:
        assert command.stdout is not None
        first, second = (command.stdout.readline() for _ in range(2))
        command.kill()
    assert f"(missed earlier changes, versions 2 to {history[0].version - 1})" in first
    assert "missed" not in second
