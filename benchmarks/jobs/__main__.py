"""Jobs on three node processes with separate SQLite stores, against a simulated vendor.

    python -m benchmarks.jobs [PART]... [--rounds N] [--metric-calls N] [--responses N]

start      from the start of `meshnode submit` to the first output of a script with a cached environment
overhead   GEPA with a 200 ms model, alone, as a job, and redirected from its own URL, timed by the script itself
replay     records responses, then replays them with --reuse; also the host's peak memory
failover   GEPA whose host gets SIGKILL at 60 %, and the requests that it pays for again
exec       without any node: the time to a script's first output, and GEPA, each alone and under `meshnode exec`

`benchmarks.jobs.ray_job` runs the same script as a Ray job.
"""

import argparse
import asyncio
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import median
from types import SimpleNamespace

import meshnode
from benchmarks.batch.__main__ import peak_memory_mb
from benchmarks.jobs.model import billed
from benchmarks.measure import process
from examples.processes import Processes, wait_for_voters
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.core.logs import configure_logs

SCRIPTS = Path(__file__).parent / "scripts"
LATENCY_S = 0.2
CONNECTIONS = 16


@asynccontextmanager
async def three_hosts(latency_s, *model_options, names="abc"):
    """Yield the hosts' processes by name, a client, the vendor's URL and a copy of the scripts."""
    with (
        tempfile.TemporaryDirectory(prefix="jobs-") as directory,
        process("benchmarks.jobs.model", str(latency_s), *model_options) as vendor,
        Processes(Path(directory)) as processes,
    ):
        os.environ.update(MESHNODE_RUNTIME_DIR=f"{directory}/run", MESHNODE_RUNS=f"sqlite:///{directory}/client.db")
        os.environ.update(OPENAI_BASE_URL=vendor, OPENAI_API_KEY="made-up-vendor-key")
        save_keys(key := Path(directory, "mesh.key"), KeyFile((make_key(),)))
        hosts, seed = {}, []
        for name in names:
            flags = ["--name", name, "--port", "0", "--workers", "1", "--data-dir", f"{directory}/{name}", *seed]
            flags += ["--mesh-key", str(key), "--accept-apps", f"{directory}/{name}-apps", "--provider", "openai"]
            hosts[name] = processes.start(name, ["start", *flags])
            seed = ["--seed", (await hosts[name].wait_ready(120))["gossip"]]
        await wait_for_voters(hosts["a"], len(names))
        folder = shutil.copytree(SCRIPTS, Path(directory, "project"))
        config = meshnode.Config(port=0, http=False, role="client", seeds=(seed[1],), key_file=key)
        async with meshnode.Node(config) as client:
            yield SimpleNamespace(hosts=hosts, client=client, vendor=vendor, folder=folder)


def seconds_in(output):
    return float(re.search(r"took ([\d.]+) s", output)[1])


async def finish(job):
    """Return a job's result, and the time that its script reports."""
    result, log = await job.wait(), "".join([text async for text in job.logs()])
    assert result.exit_code == 0, log[-2000:]
    return result, seconds_in(log)


async def start(options):
    async with three_hosts(0) as mesh:
        (mesh.folder / "hello.py").write_text("# /// script\n# dependencies = []\n# ///\nprint('first output')\n")
        command = [sys.executable, "-m", "meshnode", "submit", "--node", "a", "--out", "../results", "hello.py"]
        samples = []
        for _ in range(1 + options.rounds):  # the first builds the environment
            began, pipe = time.monotonic(), subprocess.PIPE
            cli = await asyncio.create_subprocess_exec(*command, cwd=mesh.folder, stdout=pipe, stderr=subprocess.STDOUT)
            await cli.stdout.readuntil(b"first output")
            samples.append(time.monotonic() - began)
            await cli.communicate()
    print(f"first output after {median(samples[1:]):.2f} s; {samples[0]:.2f} s with the environment's build")


async def alone(mesh, command):
    with tempfile.TemporaryDirectory() as home:
        script = await asyncio.create_subprocess_exec(
            *(sys.executable, SCRIPTS / command[0], *command[1:]),
            cwd=home,
            env={"HOME": home, "OPENAI_BASE_URL": mesh.vendor, "OPENAI_API_KEY": "made-up-vendor-key"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        return seconds_in((await script.communicate())[0].decode())


async def overhead(options):
    """The data's order and the model's answers steer GEPA, so both are fixed to give the two arms the same work."""
    command, direct = ["tune.py", "gepa", str(options.metric_calls), "7"], []
    async with three_hosts(LATENCY_S, "repeatable") as mesh:
        arms = {"as a job": ({}, []), "as a job with its own URL": ({"OPENAI_BASE_URL": mesh.vendor}, [])}
        for _ in range(options.rounds):
            direct.append(await alone(mesh, command))
            for env, samples in arms.values():
                result, seconds = await finish(await mesh.client.jobs.submit(command, folder=mesh.folder, env=env))
                assert result.replay.requested
                samples.append(seconds)
    print(f"GEPA with a 200 ms model: alone {median(direct):.2f} s")
    for name, (_, samples) in arms.items():
        print(f"{name}: {median(samples):.2f} s ({median(samples) / median(direct) - 1:+.1%})")


async def in_place(options):
    wrapper = [sys.executable, "-m", "meshnode", "exec", "--budget-usd", "100", "--"]
    gepa = [SCRIPTS / "tune.py", "gepa", str(options.metric_calls), "7"]

    async def seconds(prefix, arguments):
        """Return the time to the first output, and all output."""
        with tempfile.TemporaryDirectory() as home:
            variables = {"HOME": home, "OPENAI_BASE_URL": vendor, "OPENAI_API_KEY": "made-up-vendor-key"}
            began, pipes = time.monotonic(), {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
            script = await asyncio.create_subprocess_exec(
                *prefix, sys.executable, *arguments, cwd=home, env=variables, **pipes
            )
            first = await script.stdout.read(1)
            return time.monotonic() - began, (first + (await script.communicate())[0]).decode()

    starts, runs = ([], []), ([], [])
    with process("benchmarks.jobs.model", str(LATENCY_S), "repeatable") as vendor:
        for _ in range(options.rounds):
            for arm, prefix in enumerate(([], wrapper)):
                starts[arm].append((await seconds(prefix, ["-c", "print()"]))[0])
                runs[arm].append(seconds_in((await seconds(prefix, gepa))[1]))
    (start_s, wrapped_start_s), (run_s, wrapped_run_s) = map(median, starts), map(median, runs)
    print(f"exec adds {wrapped_start_s - start_s:.2f} s to the start")
    print(f"GEPA: alone {run_s:.2f} s, under exec {wrapped_run_s:.2f} s ({wrapped_run_s / run_s - 1:+.1%})")


def stored_mb(mesh):
    return sum(file.stat().st_size for file in mesh.folder.parent.rglob("*.db")) / 1e6


async def replay(options):
    command, earlier = ["load.py", str(options.responses), str(CONNECTIONS)], None
    async with three_hosts(0) as mesh:
        for verb in ("recorded", "replayed"):
            began, before_mb = time.monotonic(), stored_mb(mesh)
            job = await mesh.client.jobs.submit(command, folder=mesh.folder, reuse=earlier)
            submitted_s = time.monotonic() - began
            _, seconds = await finish(job)
            print(
                f"submitted in {submitted_s:.2f} s; the stores grew by {stored_mb(mesh) - before_mb:.1f} MB;", end=" "
            )
            earlier, peak_mb = job.id, max(peak_memory_mb(host.popen.pid) for host in mesh.hosts.values())
            print(f"{verb} {options.responses} responses at {options.responses / seconds:.0f} a second;", end=" ")
            print(f"the largest node peaked at {peak_mb:.0f} MB", flush=True)
        assert billed(mesh.vendor) == options.responses


async def failover(options):
    command = ["tune.py", "gepa", str(options.metric_calls)]
    async with three_hosts(LATENCY_S) as mesh:
        await alone(mesh, command)
        total = billed(mesh.vendor)
        job = await mesh.client.jobs.submit(command, folder=mesh.folder)
        while (before := billed(mesh.vendor) - total) < 0.6 * total:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        mesh.hosts[(await job.progress()).owner].kill_all()
        killed_at, before = time.monotonic(), billed(mesh.vendor)
        while billed(mesh.vendor) == before:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        resumed_s = time.monotonic() - killed_at
        result, _ = await finish(job)
        paid, used = billed(mesh.vendor) - total, result.replay.replayed + result.replay.requested
    print(f"host killed after {before - total} requests: {result.replay.replayed} replayed,", end=" ")
    print(f"{paid - used} paid again, {paid} in all; first new request after {resumed_s:.1f} s")


async def main():
    parts = {"start": start, "overhead": overhead, "replay": replay, "failover": failover, "exec": in_place}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--metric-calls", type=int, default=1000)
    parser.add_argument("--responses", type=int, default=100_000)
    options = parser.parse_args()
    if set(options.parts) - parts.keys():
        parser.error(f"the parts are {', '.join(parts)}")
    configure_logs("error")
    for name in options.parts or parts:
        await parts[name](options)


if __name__ == "__main__":
    asyncio.run(main())
