"""Generated scripts give the same output alone, as a job and reused."""

import asyncio
import hashlib
import os
import random
import shutil
import subprocess
import sys

import pytest

from tests.meshnode.jobs.lab import log_of
from tests.meshnode.models.stub import Stub, completion
from tests.meshnode.shipping.wheels import write_files

pytestmark = pytest.mark.slow

PRELUDE = """
import asyncio, glob, json, multiprocessing, os, random, subprocess, sys, urllib.request, uuid
from concurrent import futures
import numpy

random.seed({seed})
numpy.random.seed({seed})

def ask(text, model="a"):
    body = json.dumps(dict(model="small", messages=[dict(role="user", content=str(text))])).encode()
    request = urllib.request.Request("{base}/chat/completions", body, dict([("azureml-model-deployment", model)]))
    response = urllib.request.urlopen(request)
    return json.load(response)["choices"][0]["message"]["content"] + response.headers["x-prompt-tokens"]

def with_numpy(text):
    return ask([text, numpy.random.rand()])

def with_random(text):
    return ask([text, random.random()])

def in_process(method, function, text, *setup):
    with futures.ProcessPoolExecutor(1, multiprocessing.get_context(method), *setup) as pool:
        return pool.submit(function, text).result()

def in_interpreters(text):  # in a process of its own, because Python crashes if it forks afterwards
    with futures.InterpreterPoolExecutor(2) as pool:
        return list(pool.map(len, [text, 'ab']))

def in_child(text, *flags, **options):
    code = "import sys; sys.path.append('.'); import job; print(job.with_random(sys.argv[1]))"
    return subprocess.check_output([sys.executable, *flags, "-c", code, text], text=True, **options)

async def in_tasks(text):
    return await asyncio.gather(*(asyncio.to_thread(ask, [text, number]) for number in range(3)))

if __name__ == "__main__":
    last = ""
"""
#: Each step gets the result of the one before it.
STEPS = (
    "with_random(last), with_numpy(last)",
    "random.seed(last), numpy.random.seed({n}), random.Random({n}).random(), numpy.random.default_rng({n}).random()",
    "in_process('fork', with_numpy, last)",
    "in_process('fork', with_random, last, random.seed, [{n}])",
    "in_process('spawn', with_random, last)",
    "in_process('forkserver', with_numpy, last)",
    "in_child(last, '-I')",
    "in_child(last, env=dict(PYTHONPATH='data'))",
    "os.popen('PYTHONPATH=. python -c \"import job; print(job.with_numpy({n}))\"').read()",
    "list(futures.ThreadPoolExecutor(3).map(ask, last[:5]))",
    "in_process('spawn', in_interpreters, last)",
    "asyncio.run(in_tasks(last))",
    "sorted((model, ask(last, model)) for model in random.SystemRandom().sample('abcd', 4))",
    "ask(f'{{last}}#{{uuid.uuid4()}}')",
    "sorted(glob.glob('data/*'), key=os.path.getmtime)",
    "open('data/0', 'a').write(last), open('data/0').read()",
    "os.environ.get('EVAL_LIMIT')",
)


async def respond(request, write):
    asked = request.json["messages"][0]["content"].partition("#")[0] + request.headers["azureml-model-deployment"]

    async def with_header(data):
        await write(data.replace(b"\r\n", b"\r\nx-prompt-tokens: %d\r\n" % len(asked), 1))

    await completion(hashlib.sha256(asked.encode()).hexdigest()[:8])(request, with_header)


@pytest.mark.parametrize("seed", range(3))
async def test_alone_as_a_job_and_reused(lab, monkeypatch, seed):
    generator, project = random.Random(seed), lab.folder / "project"
    steps = [one.format(n=generator.randrange(1000)) for one in generator.sample(STEPS, len(STEPS))]
    for number in range(6):
        os.utime(write_files(project, {f"data/{number}": "a"}) / f"data/{number}", (0, generator.randrange(1, 10**9)))
    monkeypatch.setenv("EVAL_LIMIT", str(seed))
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    async with Stub(respond) as server:
        script = PRELUDE.format(seed=seed, base=server.base)
        script += "".join(f"    print(last := str(({one})), file=open('out', 'a'))\n" for one in steps)
        alone = write_files(shutil.copytree(project, lab.folder / "alone"), {"job.py": script})
        await asyncio.to_thread(subprocess.check_call, [sys.executable, "job.py"], cwd=alone)
        node, count = await lab.start("a"), len(server.asked)
        for reuse, expected in ((None, (count, 0)), ("last", (0, count))):
            job = await lab.submit(node, script, reuse=reuse)
            result = await job.wait()
            assert result.exit_code == 0, await log_of(job)
            saved = await job.download(lab.folder / job.id)
            assert [saved[one].read_text() for one in saved] == [(alone / one).read_text() for one in ("data/0", "out")]
            assert (result.replay.requested, result.replay.replayed) == expected
        assert len(server.asked) == 2 * count
