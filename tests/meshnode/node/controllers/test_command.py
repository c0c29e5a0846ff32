"""`meshnode advice`, with a node that serves."""

from __future__ import annotations

import asyncio
import json
import os
import time
from pathlib import Path

import pytest

import meshnode as package
from meshnode.cli.monitoring.advice import _effect
from meshnode.core.config.controllers import ControllerSettings
from meshnode.core.host.node_registry import registered
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.node.controllers.task_load import crowd
from tests.support.internals import components_of


def test_effects_are_rounded() -> None:
    output = {"figure": "workers.pace", "was": 15.9998, "expected": 31.9997, "measured": 30.0412, "outcome": ""}
    assert _effect(output) == "workers.pace: 16, 32 expected, 30 measured"


@pytest.mark.slow
async def test_advice_is_read_taken_and_undone(
    node: package.Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    meshnode = CommandLine(tmp_path)
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", meshnode.environment["MESHNODE_RUNTIME_DIR"])
    with registered({**node.ready, "pid": os.getpid()}, node.token):
        assert "no advice: no changes are needed" in (await meshnode.run("advice")).err
        assert "set on node-1" in (await meshnode.run("advice", "set", "workers", "advise", "--max", "2")).err
        crowd(node, busy=20)
        output = (await meshnode.run("advice")).out
        assert "1 to 2" in output
        assert "20 tasks are running or queued, and capacity is 2" in output
        assert "workers is 2 now, was 1" in (await meshnode.run("advice", "take", "1")).err
        (one,) = (await meshnode.run("advice", "--json")).json
        assert (one["knobs"][0]["value"], one["knobs"][0]["max"]) == (2, 2)
        assert (
            "workers is 1 again; 2 is not retried for an hour" in (await meshnode.run("advice", "undo", "node-1:1")).err
        )
        assert "was already undone" in (await meshnode.run("advice", "undo", "1")).error
        for wrong, rule in (
            (["--max", "many"], "an integer, at least 1, got 'many'"),
            (["--max", "nan"], "an integer, at least 1, got 'nan'"),
            ([], "specify a mode"),
        ):
            assert rule in (await meshnode.run("advice", "set", "workers", *wrong)).error


async def test_decisions_are_watched_as_they_are_made(
    node: package.Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    meshnode = CommandLine(tmp_path)
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", meshnode.environment["MESHNODE_RUNTIME_DIR"])
    engine = components_of(node).controllers.engine
    with registered({**node.ready, "pid": os.getpid()}, node.token):
        watching = await meshnode.start("advice", "--watch", "--json")
        assert watching.stdout is not None
        line = asyncio.ensure_future(watching.stdout.readline())
        while not line.done():  # the command does not signal when it starts watching
            engine.set("workers", ControllerSettings(mode="advise"), time.time())
            crowd(node, busy=20)
            await asyncio.wait([line], timeout=1.0)
        output = json.loads(await line)
        assert (output["knob"], output["before"], output["after"]) == ("workers", 1, 2)
        await meshnode.close()
