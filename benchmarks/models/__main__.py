"""Compares the model gateway with LiteLLM's proxy and nginx, all in front of one stub.

`python -m benchmarks.models [--seconds S] [--litellm BIN] [--calls N]`. Needs wrk; nginx and LiteLLM are optional. BIN
is `litellm` from a separate environment with `litellm[proxy]`, whose dependencies conflict with meshnode's.

Columns: latency at 1 and 64 in flight, throughput at 64, time to first token, proxy CPU time per call (summed over
nodes), and memory before and after.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from benchmarks.measure import StealMeter, process

KEY = "sk-7f3c9a51e0b84d26a1c5f8e2d4b6907351ac"
PATH = "/v1/chat/completions"
BODY = {"model": "small", "messages": [{"role": "user", "content": "Why is the sky blue?"}], "max_tokens": 50}
TICKS = os.sysconf("SC_CLK_TCK")
UNITS = {"us": 1e-3, "ms": 1.0, "s": 1e3}


@dataclass
class System:
    """A system under test. `processes` lists the PIDs whose CPU and memory are measured."""

    name: str
    address: str
    processes: list[int]
    figures: dict[str, float] = field(default_factory=dict)

    def cpu_s(self) -> float:
        return sum(sum(map(int, stat.rpartition(")")[2].split()[11:13])) for stat in self._read("stat")) / TICKS

    def memory_mb(self) -> float:
        found = [re.search(r"VmRSS:\s+(\d+)", status) for status in self._read("status")]
        return sum(int(one[1]) for one in found if one is not None) / 1024

    def _read(self, what: str) -> Iterator[str]:
        for one in self.processes:
            yield Path(f"/proc/{one}/{what}").read_text()


@contextmanager
def running(*command: str, where: Path, **environment: str) -> Iterator[int]:
    """Run a server process and terminate it on exit."""
    with (where / f"{Path(command[0]).name}.log").open("w") as log:
        child = subprocess.Popen(command, cwd=where, stdout=log, stderr=log, env={**os.environ, **environment})
        try:
            yield child.pid
        finally:
            child.terminate()
            child.wait(20)


def free_port() -> int:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port: int = taken.getsockname()[1]
        return port


def until(condition: Callable[[], bool], timeout_s: float = 120.0) -> None:
    ends = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > ends:
            raise TimeoutError("a server did not come up")
        time.sleep(0.1)


def is_open(port: int) -> bool:
    with socket.socket() as line:
        return line.connect_ex(("127.0.0.1", port)) == 0


def start_nginx(stack: ExitStack, where: Path, stub: str) -> System:
    port = free_port()
    (where / "nginx.conf").write_text(
        f"worker_processes 1; daemon off; master_process off; pid {where}/pid; error_log /dev/null;"
        "events {worker_connections 1024;} http { access_log off;"
        f"upstream m {{server {stub}; keepalive 64;}} server {{listen 127.0.0.1:{port}; location / {{"
        'proxy_pass http://m; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffering off;}}}'
    )
    pid = stack.enter_context(running("nginx", "-c", f"{where}/nginx.conf", "-p", str(where), where=where))
    until(partial(is_open, port))
    return System("nginx", f"127.0.0.1:{port}", [pid])


def start_litellm(stack: ExitStack, where: Path, stub: str, binary: str) -> System:
    port = free_port()
    model = {"model": "openai/tiny", "api_base": f"http://{stub}/v1", "api_key": "x"}
    settings = {"master_key": KEY}
    config = {"model_list": [{"model_name": "small", "litellm_params": model}], "general_settings": settings}
    (where / "litellm.yaml").write_text(json.dumps(config))  # JSON is YAML
    command = [binary, "--config", "litellm.yaml", "--host", "127.0.0.1", "--port", str(port), "--num_workers", "1"]
    quiet = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_LOG": "ERROR"}
    pid = stack.enter_context(running(*command, where=where, **quiet))
    until(partial(is_open, port))
    return System("LiteLLM's proxy", f"127.0.0.1:{port}", [pid])


def start_nodes(stack: ExitStack, where: Path, stub: str) -> list[System]:
    """Start two nodes through the CLI; only the first offers the stub model."""
    key_file = where / "model.key"
    key_file.write_text(KEY)
    key_file.chmod(0o600)

    def node(name: str, *flags: str) -> tuple[dict[str, str], int]:
        ready = where / f"{name}.json"
        command = [sys.executable, "-m", "meshnode", "start", "--port", "0", "--name", name, "--workers", "0"]
        command += ["--model-key-file", str(key_file), "--ready-file", str(ready), "--log-level", "error", *flags]
        pid = stack.enter_context(running(*command, where=where, MESHNODE_CONFIG_FILE=""))
        until(ready.exists)
        return json.loads(ready.read_text()), pid

    offering, first = node("offering", "--model", f"small=http://{stub}/v1")
    asking, second = node("asking", "--seed", offering["gossip"])
    one = System("meshnode, one host", offering["http"], [first])
    two = System("meshnode, two nodes", asking["http"], [first, second])
    until(lambda: answers(two))
    return [one, two]


def answers(system: System) -> bool:
    headers = {"authorization": f"Bearer {KEY}", "content-type": "application/json"}
    request = urllib.request.Request(f"http://{system.address}{PATH}", json.dumps(BODY).encode(), headers)
    try:
        with urllib.request.urlopen(request, timeout=10):
            return True
    except OSError:
        return False


def children() -> list[int]:
    """Return the child PIDs in ascending order."""
    return sorted(map(int, Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()))


def load(system: System, in_flight: int, seconds: float, where: Path) -> tuple[float, float, float, int]:
    """Run wrk; return p50 and p99 in ms, calls per second and the call count."""
    script = where / "post.lua"
    script.write_text(
        'wrk.method = "POST"; wrk.headers["Content-Type"] = "application/json"\n'
        f'wrk.headers["Authorization"] = "Bearer {KEY}"\nwrk.body = {json.dumps(json.dumps(BODY))}\n'
    )
    command = ["wrk", "-t1", f"-c{in_flight}", f"-d{seconds:g}s", "--latency", "--timeout", "60s", "-s", str(script)]
    done = subprocess.run([*command, f"http://{system.address}{PATH}"], capture_output=True, text=True, check=True)
    output = done.stdout
    if "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(f"{system.name} failed calls:\n{output}")
    latencies = re.findall(r"(50|99)%\s+([\d.]+)(us|ms|s)", output)
    shown = {part: float(value) * UNITS[unit] for part, value, unit in latencies}
    rate, count = re.search(r"Requests/sec:\s+([\d.]+)", output), re.search(r"(\d+) requests in", output)
    assert rate is not None
    assert count is not None
    return shown["50"], shown["99"], float(rate[1]), int(count[1])


def first_token_ms(system: System, calls: int) -> float:
    """Return the median time to first token."""
    host, _, port = system.address.partition(":")
    body = json.dumps({**BODY, "stream": True}).encode()
    head = f"POST {PATH} HTTP/1.1\r\nhost: {system.address}\r\nauthorization: Bearer {KEY}\r\n"
    head += f"content-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n"
    took = []
    with socket.create_connection((host, int(port)), 10) as line:
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for _ in range(calls):
            begun = time.perf_counter()
            line.sendall(head.encode() + body)
            output = b""
            while b"hello" not in output:
                output += line.recv(65536)
            took.append(time.perf_counter() - begun)
            while not output.endswith(b"0\r\n\r\n"):
                output += line.recv(65536)
    return statistics.median(took) * 1000


def measure(system: System, seconds: float, where: Path) -> None:
    figures = system.figures
    load(system, 8, 1, where)
    figures["memory"] = system.memory_mb()
    figures["p50"], figures["p99"], _, _ = load(system, 1, seconds, where)
    before = system.cpu_s()
    figures["p50 at 64"], figures["p99 at 64"], figures["rate"], count = load(system, 64, seconds, where)
    figures["cpu"] = (system.cpu_s() - before) / count * 1e6
    figures["first token"] = first_token_ms(system, 200)
    figures["memory after"] = system.memory_mb()


def show(systems: list[System]) -> None:
    row = "{:<21}{:>8}{:>8}{:>10}{:>9}{:>10}{:>12}{:>9}{:>15}".format
    print("\n" + row("", "1: p50", "p99 ms", "64: p50", "p99 ms", "calls/s", "1st token", "CPU us", "memory MB"))
    for one in systems:
        f = one.figures
        latencies = [f"{f[name]:.2f}" for name in ("p50", "p99", "p50 at 64", "p99 at 64")]
        memory = f"{f['memory']:.0f} -> {f['memory after']:.0f}"
        print(row(one.name, *latencies, f"{f['rate']:,.0f}", f"{f['first token']:.2f} ms", f"{f['cpu']:.0f}", memory))
    stub, *others = systems
    for one in others:
        if one.name.startswith("meshnode"):
            added = {name: one.figures[name] - stub.figures[name] for name in ("p50", "first token")}
            beside = [other for other in others if not other.name.startswith("meshnode")]
            ratios = [f"{one.figures['rate'] / other.figures['rate']:.2f}x {other.name}" for other in beside]
            print(f"\n{one.name}: adds {added['p50']:.2f} ms, and {added['first token']:.2f} ms to the first token")
            print(f"  calls/s at 64 in flight: {', '.join(ratios)}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.models", description="Model gateway overhead.")
    parser.add_argument("--seconds", type=float, default=8.0, help="duration of each workload")
    parser.add_argument("--litellm", metavar="BIN", default=None, help="path of litellm in a separate environment")
    parser.add_argument("--calls", type=int, default=0, help="extra calls to one node, to check memory growth")
    options = parser.parse_args()
    if shutil.which("wrk") is None:
        print("this needs wrk: apt-get install wrk", file=sys.stderr)
        return 1
    stolen = StealMeter()
    with ExitStack() as stack:
        where = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        address = stack.enter_context(process("benchmarks.models.stub"))
        systems = [System("the stub itself", address, children()[-1:])]
        if shutil.which("nginx"):
            systems.append(start_nginx(stack, where, address))
        if options.litellm:
            systems.append(start_litellm(stack, where, address, options.litellm))
        nodes = start_nodes(stack, where, address)
        systems += nodes
        for system in systems:
            measure(system, options.seconds, where)
        show(systems)
        done = 0
        while done < options.calls:
            done += load(nodes[0], 64, 5, where)[3]
        if done:
            print(f"\nafter {done:,} more calls the first node has {nodes[0].memory_mb():.0f} MB")
    print(f"\nload now {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores.{stolen.summary()}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
