"""The GEPA script of `benchmarks.jobs` as a Ray job whose host is killed at 60 %.

    python -m venv /tmp/ray && /tmp/ray/bin/pip install 'ray[default]' dspy
    /tmp/ray/bin/python -m benchmarks.jobs.ray_job [--metric-calls N]

The cluster has one node and Ray's default configuration. After the kill, the job is submitted again to a new node,
without DSPy's disk cache, which was on the lost host. The script does not use GEPA's `log_dir`, with which it could
resume from shared storage.

It runs in its own Linux network and PID namespaces, so Ray can reach only loopback and leaves no process.
"""

import argparse
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from benchmarks.jobs.model import billed
from benchmarks.measure import process
from benchmarks.ray_sandbox import run_isolated

ADDRESS = "127.0.0.1"
CLI = Path(sys.executable).with_name("ray")
TUNE = Path(__file__).parent / "scripts" / "tune.py"
TIMEOUT_S = 900


def wait_for(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"no progress within {TIMEOUT_S} s")
        time.sleep(0.05)


def start_host(directory):
    """Start a one-node cluster in the foreground of a new process."""
    directory.mkdir()
    flags = ["--head", "--block", f"--node-ip-address={ADDRESS}", f"--temp-dir={directory}", "--num-cpus=1"]
    flags += ["--disable-usage-stats", "--object-store-memory=100000000"]
    with (directory / "output").open("w") as log:
        host = subprocess.Popen([CLI, "start", *flags], stdout=log, stderr=log)
    wait_for(lambda: "Ray runtime started" in Path(log.name).read_text() or host.poll() is not None)
    if host.poll() is not None:
        sys.exit(Path(log.name).read_text()[-2000:])
    return host


def measure(directory, metric_calls):
    import ray  # noqa: I001 - puts its bundled psutil on the path
    import psutil
    from ray.job_submission import JobSubmissionClient

    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run([CLI, "get-auth-token", "--generate"], capture_output=True, check=True)  # in the temporary home

    def run(name, until=lambda: False):
        """Submit the script with an empty cache, and return the number of requests until it ends."""
        (home := directory / name).mkdir()
        variables = {"DSPY_CACHEDIR": str(home), "OPENAI_BASE_URL": vendor, "OPENAI_API_KEY": "made-up-vendor-key"}
        client, before = JobSubmissionClient(f"http://{ADDRESS}:8265"), billed(vendor)
        command = f"cd {home} && {sys.executable} {TUNE} gepa {metric_calls}"
        job = client.submit_job(entrypoint=command, runtime_env={"env_vars": variables})
        wait_for(lambda: until() or client.get_job_status(job).is_terminal())
        if client.get_job_status(job) == "FAILED":
            sys.exit(client.get_job_logs(job)[-2000:])
        return billed(vendor) - before

    with process("benchmarks.jobs.model", "0.2") as vendor:
        host = psutil.Process(start_host(directory / "a").pid)
        total = run("undisturbed")
        lost = run("killed", until=lambda: billed(vendor) >= 1.6 * total)
        for one in (host, *host.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                one.kill()
        start_host(directory / "b")
        again = run("resubmitted")
    print(f"Ray {ray.__version__}: {total} requests undisturbed; host killed after {lost};", end=" ")
    print(f"submitted again, {again} more, {lost + again} in all")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--metric-calls", type=int, default=1000)
    parser.add_argument("--in", dest="directory", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.directory is not None:
        measure(options.directory, options.metric_calls)
        return
    run_isolated("benchmarks.jobs.ray_job", f"--metric-calls={options.metric_calls}")


if __name__ == "__main__":
    main()
