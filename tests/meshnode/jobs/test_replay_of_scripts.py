"""Submitted scripts whose requests hold made-up values, or depend on an order, with and without `reuse`."""

import json

import pytest

from tests.meshnode.jobs.lab import log_of
from tests.meshnode.jobs.scripts import ASK_FOR_TEXT
from tests.meshnode.models.stub import Stub, completion

pytestmark = pytest.mark.slow

MADE_UP = """
import datetime, pickle, secrets, subprocess, sys, tempfile, time, uuid

of_child = subprocess.check_output([sys.executable, "-c", "import uuid; print(uuid.uuid4().hex[:10])"], text=True)
values = [os.getcwd(), os.path.expanduser("~"), tempfile.mkdtemp(), uuid.uuid4(), of_child, secrets.token_hex(4)]
values += [secrets.token_urlsafe(), os.urandom(8).hex(), time.time(), datetime.datetime.now()]
values.append(f"{datetime.datetime.now():%A, %B %d um %I:%M:%S.%f %p ü}")
pickle.dumps([os.urandom, uuid.uuid4])
for value in values:
    assert ask(f"Repeat {value}!") == f"Repeat {value}!"
"""
ORDERED = """
import asyncio, sys, time
from concurrent import futures

delays = [0.05 * int(digit) for digit in sys.argv[1]]

def work(number):
    time.sleep(delays[number])
    return number

async def tasks():
    started = [asyncio.sleep(delay, number) for number, delay in enumerate(delays)]
    found = [await one for one in asyncio.as_completed(started)]
    try:
        for one in asyncio.as_completed([asyncio.sleep(60, "late"), asyncio.sleep(0, "early")], timeout=0.1):
            found.append(await one)
    except asyncio.TimeoutError:
        return found

pool = futures.ThreadPoolExecutor(4)
found = [one.result() for one in futures.as_completed({pool.submit(work, number) for number in range(4)})]
print(ask(str(found + asyncio.run(tasks()))))
"""
#: With an argument, the call that finished first waits until the script has the other one's result.
DEPENDENT = """
import sys, threading, _meshnode_order
from concurrent import futures

_meshnode_order.GRACE_S = 0.05
gate, pool = threading.Event(), futures.ThreadPoolExecutor(2)
calls = [lambda: gate.wait() and "second", lambda: "first"][:: -1 if sys.argv[1:] else 1]
for one in futures.as_completed([pool.submit(call) for call in calls]):
    gate.set()
    print(one.result())
"""
SIBLINGS = """
import asyncio, contextvars, _meshnode_callers
from concurrent.futures import ThreadPoolExecutor

def name():
    return _meshnode_callers.current().name

async def main():
    assert await asyncio.to_thread(name) == name()
    pool = ThreadPoolExecutor(2)
    print(len({name(), *(pool.submit(contextvars.copy_context().run, name).result() for _ in range(4))}))

asyncio.new_event_loop().run_until_complete(main())
"""


@pytest.fixture
async def run(lab):
    async def echo(request, write):
        await completion(request.json["messages"][0]["content"])(request, write)

    async def run(script, *arguments, **options):
        job = await lab.submit(node, ASK_FOR_TEXT + script, *arguments, **options)
        result, log = await job.wait(), await log_of(job)
        assert result.exit_code == 0, log
        return result.replay, log.partition("[meshnode")[0]

    async with Stub(echo) as server:
        node = await lab.start("a", models={"small": {"base": server.base}})
        yield run


async def test_made_up_values_but_no_times_replay_as_this_attempts_unless_matching_is_exact(run):
    await run(MADE_UP, name="first")
    report, _ = await run(MADE_UP, reuse="first")
    assert (report.replayed, report.masked, report.requested) == (8, 6, 3)  # a reuse has the same folder
    report, _ = await run(MADE_UP, reuse="first", exact_replay=True)
    assert (report.replayed, report.requested, report.has_diverged) == (2, 9, True)
    assert "+messages[0].content: Repeat /" in report.difference


async def test_as_completed_repeats_its_recorded_order(run):
    _, first = await run(ORDERED, "3021", name="first")
    report, again = await run(ORDERED, "0213", reuse="first")
    assert (again, report.replayed) == (first, 1)
    assert first.endswith("1, 3, 2, 0, 'early']\n")


async def test_a_recorded_order_that_has_become_impossible_is_abandoned(run):
    await run(DEPENDENT, name="first")
    assert (await run(DEPENDENT, "reversed", reuse="first"))[1].split() == ["first", "second"]


async def test_pool_calls_in_a_tasks_context_are_callers_of_their_own(run):
    assert (await run(SIBLINGS))[1] == "5\n"


async def test_processes_of_a_shell_draw_their_own_samples_and_repeat_them_in_any_order(run):
    script = """
import random, sys
open("draw.py", "w").write("import random, sys; print(sys.argv[1], random.random())")
os.system(f"for name in {sys.argv[1]}; do {sys.executable} draw.py $name; done")
print("parent", random.random())
"""
    (_, first), (_, again) = await run(script, "a a b", name="first"), await run(script, "b a a", reuse="first")
    assert len(set(map(json.loads, first.split()[1::2]))) == 4
    assert sorted(first.splitlines()) == sorted(again.splitlines())
