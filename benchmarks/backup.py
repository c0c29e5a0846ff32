"""Time and memory of `meshnode backup` while runs and variables are written, against `sqlite3 .backup`.

    python -m benchmarks.backup [MEGABYTES]

The store has runs of 1,000 rows of about 4 kB. Needs the `sqlite3` command. It is timed without writers, because it
starts over after each write.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import httpx
import psutil

from meshnode.errors import MeshError
from meshnode.storage import open_runs
from meshnode.storage.runs import MESH, Finished

ROWS, ROW_BYTES = 1000, 4000
TOKEN = "benchmark-" + os.urandom(16).hex()


class Writer(threading.Thread):
    """Calls `write(number)` 50 times a second, and records its latencies and failures."""

    def __init__(self, write: Callable[[int], object]) -> None:
        super().__init__()
        self._write = write
        self.done = threading.Event()
        self.latencies: list[float] = []
        self.failed = 0

    def run(self) -> None:
        while not self.done.wait(0.02):
            began = time.perf_counter()
            try:
                self._write(len(self.latencies))
            except MeshError, httpx.HTTPError:
                self.failed += 1
            self.latencies.append(time.perf_counter() - began)


def fill(url: str, mesh_id: str, megabytes: int) -> None:
    rng = random.Random(0)
    with closing(open_runs(url)) as store:
        for _ in range(megabytes * 10**6 // (ROWS * ROW_BYTES)):
            run = store.create_run("qa", settings={MESH: mesh_id}).run_id
            rows = [Finished(index, rng.randbytes(16), 1.0, False, rng.randbytes(ROW_BYTES)) for index in range(ROWS)]
            store.add_finished(run, rows)
            store.end_run(run, "done", {"score": 100.0, "examples": ROWS})


def timed(*command: str, watch: psutil.Process) -> tuple[float, float, float]:
    """Return the command's seconds, and the peak resident megabytes of it and of another process."""
    began, own, other = time.perf_counter(), 0, 0
    with psutil.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        while process.poll() is None:
            own, other = max(own, process.memory_info().rss), max(other, watch.memory_info().rss)
            time.sleep(0.01)
    if process.returncode:
        raise RuntimeError(f"{' '.join(command)} failed")
    return time.perf_counter() - began, own / 1e6, other / 1e6


def measure(folder: Path, node: psutil.Process, megabytes: int) -> None:
    ready, url = json.loads((folder / "ready").read_text()), os.environ["MESHNODE_RUNS"]
    fill(url, ready["mesh_id"], megabytes)
    meshnode, file = (sys.executable, "-m", "meshnode"), str(folder / "mesh.backup")
    baseline_s, *_ = timed("sqlite3", str(folder / "runs.db"), f".backup {folder}/copy.db", watch=node)
    (folder / "copy.db").unlink()
    client = httpx.Client(base_url=f"http://{ready['http']}", headers={"authorization": f"Bearer {TOKEN}"}, timeout=30)
    with client, closing(open_runs(url)) as store:
        client.post("/variables/n", json={"op": "register", "kind": "int", "value": "0"}).raise_for_status()
        client.get("/data/runs").raise_for_status()  # loads the database library
        run, before = store.create_run("qa", settings={MESH: ready["mesh_id"]}).run_id, node.memory_info().rss / 1e6
        writers = {
            "rows": Writer(lambda n: store.add_finished(run, [Finished(n, b"", 1.0, False, bytes(ROW_BYTES))])),
            "variables": Writer(
                lambda n: client.post("/variables/n", json={"op": "set", "value": str(n)}).raise_for_status()
            ),
        }
        for writer in writers.values():
            writer.start()
        try:
            seconds, command_mb, node_mb = timed(*meshnode, "backup", file, watch=node)
        finally:
            for writer in writers.values():
                writer.done.set()
                writer.join()
    print(f"{megabytes} MB of runs; the backup has {os.path.getsize(file) / 1e6:.0f} MB")
    print(f"sqlite3 .backup   {baseline_s:6.1f} s")
    print(
        f"meshnode backup   {seconds:6.1f} s, {seconds / baseline_s:.1f} times; command {command_mb:.0f} MB, ", end=""
    )
    print(f"node {before:.0f} MB before and {node_mb:.0f} MB at most")
    for name, writer in writers.items():
        print(
            f"  {name}: {len(writer.latencies)} writes, {writer.failed} failed, slowest {max(writer.latencies):.2f} s"
        )
    target = ("--data-dir", str(folder / "new"), "--runs", f"sqlite:///{folder}/new.db")
    seconds, command_mb, _ = timed(*meshnode, "restore", file, *target, watch=node)
    print(f"meshnode restore  {seconds:6.1f} s; command {command_mb:.0f} MB")


def main() -> None:
    megabytes = int(sys.argv[1]) if len(sys.argv) > 1 else 1000
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        os.environ |= {"MESHNODE_RUNS": f"sqlite:///{folder}/runs.db", "MESHNODE_RUNTIME_DIR": str(folder / "run")}
        (folder / "token").touch(0o600)
        (folder / "token").write_text(TOKEN)
        start = ("-m", "meshnode", "start", "--port", "0", "--workers", "0")
        files = (f"--data-dir={folder}/data", f"--token-file={folder}/token", f"--ready-file={folder}/ready")
        with psutil.Popen([sys.executable, *start, *files], stderr=subprocess.DEVNULL) as node:
            try:
                while not (folder / "ready").exists() and node.poll() is None:
                    time.sleep(0.1)
                measure(folder, node, megabytes)
            finally:
                node.terminate()


if __name__ == "__main__":
    main()
