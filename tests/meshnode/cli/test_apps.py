"""Runs an app that uses an event loop at import time and configures its own logging."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

from tests.meshnode.cli.command import CommandLine

APP = """
import asyncio, logging, signal, threading, time

import structlog

import meshnode


async def fetch():
    return "x"


loop = asyncio.new_event_loop()  # as in any script
PROMPT = loop.run_until_complete(fetch()) + asyncio.run(fetch())
signal.signal(signal.SIGTERM, signal.SIG_IGN)
logging.basicConfig(level=logging.ERROR, format="plain %(message)s", force=True)
logging.getLogger("own").addHandler(logging.FileHandler("own.log"))
structlog.configure(processors=[structlog.processors.KeyValueRenderer()])
threading.Thread(target=time.sleep, args=(3600,)).start()  # no daemon

app = meshnode.App()
log = logging.getLogger("own")


@app.program("talk")
def talk():
    def run(inputs):
        log.info("info of the program, sk-s3cr3t-x")
        structlog.get_logger().warning("warning of the program")
        return {"answer": PROMPT}

    return run


@app.handler("talk")
async def answer(args, context):
    log.info("info of the handler, sk-s3cr3t-x")
"""


async def test_an_app_with_import_side_effects_runs_and_keeps_the_log_intact(
    meshnode: CommandLine, tmp_path: Path
) -> None:
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "dev.jsonl").write_text('{"answer": "xx"}\n')
    ready = tmp_path / "ready"
    node = await meshnode.start(
        "start", "--name", "host-a", "--port", "0", "--ready-file", str(ready), "--app", "app:app"
    )
    try:
        while not ready.exists():
            assert node.returncode is None, (await node.communicate())[1].decode()
            await asyncio.sleep(0.02)
        scored = await meshnode.run("eval", "talk", "dev.jsonl", "--metric", "exact", "--json")
        assert scored.code == 0, scored.err
        assert scored.json["score"] == 100.0
        await meshnode.run("call", "talk")
        node.terminate()
        async with asyncio.timeout(100):
            log = (await node.communicate())[1].decode()
        assert node.returncode == 0
    finally:
        if node.returncode is None:
            node.kill()
    records = {record["event"]: record for record in map(json.loads, log.splitlines())}
    for event, level in (("info of the program, [hidden]", "info"), ("warning of the program", "warning")):
        assert (records[event]["level"], records[event]["node"]) == (level, "host-a")
        assert len(records[event]["trace"]) == 32
    assert records["info of the handler, [hidden]"]["logger"] == "own"
    assert "info of the program" in (tmp_path / "own.log").read_text()
    assert records["exiting while app threads are still running"]["level"] == "warning"
