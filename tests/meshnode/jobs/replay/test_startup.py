"""Seeds and caller labels in a job's Python processes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.meshnode.jobs.replay.conftest import STARTUP, Job, seeded

DRAWS = """
import json, multiprocessing, os, random, subprocess, sys, tempfile
from concurrent.futures import ThreadPoolExecutor

def draw(_=None):
    return random.Random().random()

def send(pipe):
    pipe.send(random.random())

def child(method):
    ours, theirs = multiprocessing.Pipe()
    multiprocessing.get_context(method).Process(target=send, args=(theirs,)).start()
    return ours.recv()

if __name__ == "__main__":
    assert "numpy" not in sys.modules
    found = [child("fork"), child("fork"), child("spawn"), random.random(), draw(), draw()]
    command = [sys.executable, "-c", "import random; print(random.random())"]
    found += [float(subprocess.check_output(command)) for _ in range(2)]
    found += ThreadPoolExecutor(4).map(draw, range(8))
    import numpy as np
    found += [np.random.rand(), np.random.default_rng().random(), np.random.default_rng().random()]
    found.append(np.random.RandomState().rand())
    own = [random.Random(1).random(), np.random.default_rng(1).random()]
    print(json.dumps([found, own, tempfile.mktemp(), os.environ.get("SHADOWED")]))
"""
SAMPLES = """
import asyncio, json, os, random, time, urllib.request, httpx
from concurrent.futures import ThreadPoolExecutor

url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
headers = {"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
body = json.dumps({"model": "small", "messages": [{"role": "user", "content": "Roll a die."}]}).encode()
jitter = random.SystemRandom().random

def in_thread(_):
    time.sleep(jitter() * 0.05)
    return urllib.request.urlopen(urllib.request.Request(url, body, headers)).read().decode()

async def in_task(client):
    await asyncio.sleep(jitter() * 0.05)
    return (await client.post(url, content=body, headers=headers)).text

async def tasks():
    async with httpx.AsyncClient(verify=False, timeout=60) as client:
        return await asyncio.gather(*(in_task(client) for _ in range(8)))

print(json.dumps([*ThreadPoolExecutor(4).map(in_thread, range(8)), *asyncio.run(tasks())]))
"""


@pytest.mark.slow
def test_generators_and_processes_repeat_but_stay_independent(tmp_path: Path) -> None:
    (tmp_path / "draws.py").write_text(DRAWS)
    (tmp_path / "sitecustomize.py").write_text("import os; os.environ['SHADOWED'] = 'ran'")

    def run(seed: int) -> list:
        environment = {**seeded(seed), "PYTHONPATH": f"{STARTUP}{os.pathsep}{tmp_path}"}
        return json.loads(subprocess.check_output([sys.executable, tmp_path / "draws.py"], env=environment))

    (first, own, name, shadowed), again, other = run(7), run(7), run(8)
    assert first == again[0]
    assert len({*first, *other[0]}) == 2 * len(first)
    assert own == other[1]
    assert name != again[2]
    assert shadowed == "ran"


async def test_concurrent_samples_return_to_the_same_threads_and_tasks(job: Job) -> None:
    first, _ = await job.output(SAMPLES)
    again, gateway = await job.output(SAMPLES)
    assert len(set(json.loads(first))) == gateway.report.replayed == len(job.server.asked) == 16
    assert again == first


def test_a_formatted_traceback_is_the_same_in_every_folder(tmp_path: Path) -> None:
    script = "import json, traceback\ntry: json.loads('')\nexcept ValueError: print(traceback.format_exc())"
    texts = set()
    for folder in (tmp_path / "one", tmp_path / "another"):
        folder.mkdir()
        (folder / "agent.py").write_text(script)
        environment = {"PYTHONPATH": str(STARTUP), "_MESHNODE_JOB_SEED": "1"}
        texts.add(subprocess.check_output([sys.executable, "agent.py"], cwd=folder, env=environment, text=True))
    [text] = texts
    assert 'File "agent.py", line 2' in text
    assert 'File "json/decoder.py"' in text
