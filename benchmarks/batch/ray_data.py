"""The map job of `benchmarks.batch` on Ray Data, with 24 rows in flight and usage statistics off.

    python -m venv /tmp/ray && /tmp/ray/bin/pip install 'ray[data]'
    /tmp/ray/bin/python -m benchmarks.batch.ray_data [time] [driver] [head] [--rows N]

`time` measures the job after a warm-up. `driver` and `head` send SIGKILL to the driver or to the head's control service
(GCS) at 40 %. Ray has its default configuration: no Jobs API, checkpoints or external Redis.

Each part runs in its own Linux network and PID namespaces, so Ray can reach only loopback and leaves no process.
"""

import argparse
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from benchmarks.batch import job
from benchmarks.ray_sandbox import run_isolated

MODULE = [sys.executable, "-m", "benchmarks.batch.ray_data"]
TASKS, THREADS, LATENCY_S = 3, 8, 0.2
BLOCK_ROWS = 80
ADDRESS = "127.0.0.1"


def label_batch(batch):
    with ThreadPoolExecutor(THREADS) as pool:
        return batch.assign(label=[output["label"] for output in pool.map(job.label, batch.to_dict("records"))])


def drive(directory, total):
    import ray

    ray.init(address=f"{ADDRESS}:6379", _node_ip_address=ADDRESS)
    for name, count, log in (("warm-up", TASKS * BLOCK_ROWS, ""), ("out", total, directory / "executions")):
        began, rows = time.monotonic(), list(job.rows(count, LATENCY_S, log))
        data = ray.data.from_items(rows, override_num_blocks=max(TASKS, count // BLOCK_ROWS))
        data.map_batches(label_batch, batch_format="pandas", batch_size=None).write_json(str(directory / name))
    (directory / "result").write_text(f"Ray {ray.__version__}, {total} rows: {time.monotonic() - began:.2f} s")


def measure(part, directory, total):
    import ray  # noqa: F401, I001 - puts its bundled psutil on the path
    import psutil

    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    flags = [f"--num-cpus={TASKS}", f"--node-ip-address={ADDRESS}", f"--temp-dir={directory}"]
    flags += ["--disable-usage-stats", "--include-dashboard=false", "--object-store-memory=200000000"]
    log, result, output = directory / "executions", directory / "result", directory / "output"
    with output.open("w") as file:
        cli = Path(sys.executable).with_name("ray")
        subprocess.run([cli, "get-auth-token", "--generate"], capture_output=True, check=True)  # in the temporary home
        command = [cli, "start", "--head", *flags]
        if subprocess.run(command, stdout=file, stderr=file, timeout=180).returncode:
            sys.exit(output.read_text()[-2000:])
        driver = subprocess.Popen([*MODULE, "drive", f"--rows={total}", f"--in={directory}"], stdout=file, stderr=file)
    deadline = time.monotonic() + 180 + total * LATENCY_S
    while len(job.executions(log)) < 0.4 * total:
        if driver.poll() is not None or time.monotonic() > deadline:
            sys.exit(output.read_text()[-2000:])
        time.sleep(0.1)
    if part == "driver":
        driver.kill()
        time.sleep(5 + total * LATENCY_S / (TASKS * THREADS))  # long enough for a surviving job to finish
    elif part == "head":
        next(child for child in psutil.Process().children(recursive=True) if child.name() == "gcs_server").kill()
    with suppress(subprocess.TimeoutExpired):
        driver.wait(deadline - time.monotonic())
    if part == "time":
        print(result.read_text())
        return
    written = sum(len(file.read_text().splitlines()) for file in directory.glob("out/*"))
    outcome = "job succeeded" if result.exists() else "job failed"
    print(f"{part} killed: {outcome}, exit code {driver.poll()}, {written} written; {job.describe_kill(log, total)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=["time", "driver", "head"])
    parser.add_argument("--rows", type=int, default=2400)
    parser.add_argument("--in", dest="directory", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.parts == ["drive"]:
        drive(options.directory, options.rows)
    elif options.directory is not None:
        measure(options.parts[0], options.directory, options.rows)
    else:
        for part in options.parts:
            run_isolated("benchmarks.batch.ray_data", part, f"--rows={options.rows}")


if __name__ == "__main__":
    main()
