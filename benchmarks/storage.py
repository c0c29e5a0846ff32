"""Disk space, traffic and upkeep of jobs on two node processes with separate SQLite stores.

    python -m benchmarks.storage [edits] [growth] [conversation] [history] [queue] [replay]

edits          ten one-line edits of a project with 100 MB of random data
growth         a 10 MB file that gains 1 kB a second; it counts all traffic, so use a network namespace
conversation   200 turns with 0.5 MB of new text
history        `runs list` and `runs status` with 2,000 jobs, and their repair after a host is killed
queue          200 jobs that wait for a slot
replay         the nodes' CPU time per recorded and replayed response, for short and long prompts

To measure an earlier release, run `PYTHONPATH=. python -P PATH/TO/storage.py` in its checkout.
"""

# ruff: noqa: ASYNC110 - the measured processes are others

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
from msgspec.structs import replace

import meshnode
from benchmarks.measure import process
from consensus.machines.runs import ControlRun, CreateRun
from examples.processes import Processes
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.core.logs import configure_logs
from meshnode.detached.messages import ReadCopy, WriteCopy

MB = 1_000_000
SETTLE_S = 3.0
GROWING = """
import os, time
with open("lines", "w", buffering=1) as file:
    for number in range(10**6):
        print(os.urandom(500).hex(), file=file)
        time.sleep(number > 10_000)
"""
CONVERSATION = """
import json, os, urllib.request
from pydoc_data.topics import topics
text, messages = "".join(topics.values()) * 2, []
for turn in range(200):
    messages.append({"role": "user", "content": text[turn * 2500 : (turn + 1) * 2500]})
    body = json.dumps({"model": "gpt-4o-mini", "messages": messages}).encode()
    response = urllib.request.urlopen(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body)
    messages.append(json.load(response)["choices"][0]["message"])
"""


class Hosts:
    """The node processes, a client and a project, in one folder."""

    def __init__(self, root, processes):
        self.root, self.project, self._processes = root, root / "project", processes
        self.nodes, self.seeds, self.client = {}, [], None
        self.project.mkdir()
        save_keys(root / "mesh.key", KeyFile((make_key(),)))

    async def start(self, name):
        flags = ["--name", name, "--port", "0", "--workers", "1", "--data-dir", f"{self.root}/{name}"]
        flags += ["--mesh-key", f"{self.root}/mesh.key", "--accept-apps", f"{self.root}/{name}-apps"]
        flags += ["--provider", "openai", *(f"--seed={seed}" for seed in self.seeds)]
        self.nodes[name] = self._processes.start(name, ["start", *flags])
        self.seeds.append((await self.nodes[name].wait_ready(120))["gossip"])

    async def submit(self, script, *arguments, **options):
        (self.project / "job.py").write_text(script)
        return await self.client.jobs.submit(["job.py", *arguments], folder=self.project, **options)

    async def finish(self, script, *arguments, **options):
        job = await self.submit(script, *arguments, **options)
        assert (await job.wait()).exit_code == 0, [text async for text in job.logs()]
        return job

    async def stored_mb(self):
        await asyncio.sleep(SETTLE_S)
        # "downloads" has the models that this machine's user has downloaded.
        cached = (one for one in self.root.glob("?-apps/**/*") if "downloads" not in one.relative_to(self.root).parts)
        return sum(one.lstat().st_size for one in (*self.root.glob("?.db*"), *cached)) / MB

    def cpu_s(self):
        running = (one.popen for one in self.nodes.values() if one.popen.poll() is None)
        return sum(sum(psutil.Process(one.pid).cpu_times()[:2]) for one in running)


async def edits(hosts, options):
    (hosts.project / "train.bin").write_bytes(os.urandom(options.megabytes * MB))
    for edit in range(10):
        await hosts.finish(f"print({'!' * edit!r})")
    print(f"ten edits of {options.megabytes} MB: {await hosts.stored_mb():.0f} MB on both hosts together")


async def growth(hosts, options):
    job = await hosts.submit(GROWING)
    while sum(one.size for one in (await job.stored.result()).files) < 10 * MB:
        await asyncio.sleep(0.5)
    before = psutil.net_io_counters().bytes_sent
    await asyncio.sleep(2 * options.seconds)
    print(f"growing file: {(psutil.net_io_counters().bytes_sent - before) / MB * 30 / options.seconds:.2f} MB a minute")
    await job.cancel()


async def conversation(hosts, _options):
    await hosts.finish(CONVERSATION)
    print(f"conversation: {await hosts.stored_mb() / 2:.2f} MB on each host")


async def clone(hosts, job, count):
    """Enter copies of a finished job, since running so many would take long."""
    mesh, parts = hosts.client.mesh, []
    record = mesh.state.machine.runs.get(job.id)
    while page := (
        await mesh.request(record.owner, ReadCopy(job.id, "parts", parts[-1].number if parts else -999))
    ).parts:
        parts += page
    whole = replace(await mesh.request(record.owner, ReadCopy(job.id, "history")), creates=True, parts=parts)

    async def enter(run_id):
        delta = replace(whole, run=replace(whole.run, run_id=run_id, created=time.time()))
        await asyncio.gather(*(mesh.request(one.node, WriteCopy(run_id, one.store, 0, delta)) for one in record.copies))
        await mesh.state.propose(CreateRun(run_id, record.spec, record.copies))
        with suppress(meshnode.InvalidInput):  # a host has found it done
            await mesh.state.propose(ControlRun(run_id, "cancel"))

    for first in range(0, count, 20):
        await asyncio.gather(*(enter(f"job-{number}") for number in range(first, min(count, first + 20))))


async def history(hosts, options):
    await clone(hosts, await hosts.finish("print('done'); open('best.json', 'w').write('{}')"), options.jobs - 1)
    await hosts.start("c")
    for command in ("list", "list", "status"):  # the first makes the new host open its store
        began = time.monotonic()
        output = await asyncio.to_thread(
            subprocess.check_output, [sys.executable, "-m", "meshnode", "runs", command, "--node", "a"]
        )
        print(f"runs {command}: {time.monotonic() - began:.2f} s, {len(output.splitlines()):,} lines", flush=True)
    hosts.nodes["b"].kill_all()
    began, cpu_s, repaired, new = time.monotonic(), hosts.cpu_s(), 0, hosts.nodes["c"].ready["node_id"]
    while repaired < options.jobs and time.monotonic() - began < options.repair_seconds:
        await asyncio.sleep(1)
        repaired = sum(one.node == new for record in hosts.client.mesh.state.machine.runs for one in record.copies)
    print(
        f"repair: {repaired:,} jobs {time.monotonic() - began:.0f} s after the kill; {hosts.cpu_s() - cpu_s:.0f} CPU s"
    )


async def queue(hosts, options):
    async def load():
        await asyncio.sleep(SETTLE_S)
        before = hosts.cpu_s()
        await asyncio.sleep(options.seconds)
        return (hosts.cpu_s() - before) / options.seconds

    loads = []
    for count in (2, 198):
        jobs = [await hosts.submit("import time; time.sleep(600)") for _ in range(count)]
        loads.append(await load())
    assert (await jobs[-1].progress()).status == "queued"
    print(f"queue: both nodes together use {loads[1]:.1%} of a core, and {loads[0]:.1%} with only the running jobs")


async def replay(hosts, options):
    script = (Path(__file__).parent / "jobs/scripts/load.py").read_text()
    long = script.replace('"Some context. " * 100', "CONTEXT").replace(
        "URL = ", "CONTEXT = str([*range(2000)])\nURL = "
    )
    await hosts.finish(long, "16", "16")
    for size, text in (("1.5 kB", script), ("11 kB", long)):
        earlier = None
        for verb in ("recording", "replay"):
            before, began = hosts.cpu_s(), time.monotonic()
            earlier = (await hosts.finish(text, str(options.responses), "16", reuse=earlier)).id
            cpu_us, rate = (
                (hosts.cpu_s() - before) / options.responses * 1e6,
                options.responses / (time.monotonic() - began),
            )
            print(f"{verb} of {size} prompts: {cpu_us:.0f} µs of CPU each, {rate:,.0f} a second")


async def main():
    parts = {part.__name__: part for part in (edits, growth, conversation, history, queue, replay)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*")
    for name, default in {
        "megabytes": 100,
        "jobs": 2000,
        "seconds": 10,
        "repair-seconds": 70,
        "responses": 4000,
    }.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    if set(options.parts) - parts.keys():
        parser.error(f"the parts are {', '.join(parts)}")
    configure_logs("error")
    for name in options.parts or parts:
        with (
            tempfile.TemporaryDirectory(prefix="storage-") as root,
            process("benchmarks.jobs.model", "0") as vendor,
            Processes(Path(root)) as processes,
        ):
            os.environ.update(MESHNODE_RUNTIME_DIR=f"{root}/run", MESHNODE_RUNS=f"sqlite:///{root}/client.db")
            os.environ.update(OPENAI_BASE_URL=vendor, OPENAI_API_KEY="made-up-vendor-key", MESHNODE_JOB_SLOTS="1")
            hosts = Hosts(Path(root), processes)
            for host in "ab":
                await hosts.start(host)
            config = meshnode.Config(port=0, http=False, role="client", seeds=hosts.seeds, key_file=f"{root}/mesh.key")
            async with meshnode.Node(config) as hosts.client:
                await parts[name](hosts, options)


if __name__ == "__main__":
    asyncio.run(main())
