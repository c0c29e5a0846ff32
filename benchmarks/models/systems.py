"""Starts the systems under test: meshnode nodes, nginx, LiteLLM's proxy, and the Rust routers smg and vllm-router.

The routers come from the environment in $BENCH_PEERS, by default the one that `make bench` creates.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psutil

from meshnode.cluster.security.user_key import user_key_file
from meshnode.core.host.file_descriptors import raise_limit

ROOT = Path(__file__).parents[2]
PEERS = Path(os.environ.get("BENCH_PEERS") or ROOT / ".make/peers").absolute()
KEY = "sk-7f3c9a51e0b84d26a1c5f8e2d4b6907351ac"
MODEL = "small"
PATH = "/v1/chat/completions"


@dataclass
class System:
    """A system under test. `processes` lists the PIDs whose CPU and memory are measured."""

    name: str
    address: str
    processes: list[int]
    gossip: str = ""  # a node's seed address

    def cpu_s(self) -> float:
        return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in self.processes)

    def peak_mb(self) -> float:
        statuses = (Path(f"/proc/{pid}/status").read_text() for pid in self.processes)
        return sum(int(status.partition("VmHWM:")[2].split()[0]) for status in statuses) / 1024

    def responds(self) -> bool:
        """Return whether a chat request succeeds."""
        body = json.dumps({"model": MODEL, "messages": [{"role": "user", "content": "Ready?"}]}).encode()
        headers = {"authorization": f"Bearer {KEY}", "content-type": "application/json"}
        try:
            with urllib.request.urlopen(
                urllib.request.Request(f"http://{self.address}{PATH}", body, headers), None, 10
            ):
                return True
        except OSError:
            return False


def isolate() -> None:
    """Restart this program in a network namespace with only loopback, since routers try to download tokenizers."""
    if "LOOPBACK_ONLY" not in os.environ:
        command = ["env", f"BENCH_PEERS={PEERS}", sys.executable, *sys.orig_argv[1:]]
        os.execvp("sh", ["sh", str(ROOT / ".ci/loopback-only"), *command])
    raise_limit()


def installed_routers() -> dict[str, str]:
    """Return the version of each installed router."""
    return {
        name: found.stem.partition("-")[2]
        for name in ("smg", "vllm-router")
        for found in PEERS.glob(f"lib/*/site-packages/{name.replace('-', '_')}-*.dist-info")
    }


@contextmanager
def running(*command: str, where: Path, **environment: str) -> Iterator[int]:
    """Run a server process with `where` as its home, and kill it on exit."""
    home = dict.fromkeys(("HOME", "XDG_STATE_HOME", "XDG_RUNTIME_DIR"), str(where))
    with (where / "log").open("a") as log:
        child = subprocess.Popen(command, cwd=where, stdout=log, stderr=log, env={**os.environ, **home, **environment})
        try:
            yield child.pid
        finally:
            child.kill()
            child.wait()


def free_port() -> int:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port: int = taken.getsockname()[1]
        return port


def until(condition: Callable[[], bool], where: Path, timeout_s: float = 60.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"a server did not start:\n{(where / 'log').read_text()[-2000:]}")
        time.sleep(0.05)


def is_open(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def start_nginx(stack: ExitStack, where: Path, server: str) -> System:
    port = free_port()
    paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (where / "nginx.conf").write_text(
        f"worker_processes 1; daemon off; master_process off; pid {where}/pid; error_log /dev/null;"
        f"events {{worker_connections 8192;}} http {{ access_log off; client_body_buffer_size 1m; {paths}"
        f"keepalive_requests 1000000; upstream m {{server {server}; keepalive 64;}}"
        f"server {{listen 127.0.0.1:{port} backlog=4096; location / {{"
        'proxy_pass http://m; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffering off;}}}'
    )
    pid = stack.enter_context(running("nginx", "-c", f"{where}/nginx.conf", "-p", str(where), where=where))
    until(partial(is_open, port), where)
    return System("nginx", f"127.0.0.1:{port}", [pid])


def start_litellm(stack: ExitStack, where: Path, server: str, binary: str) -> System:
    port = free_port()
    model = {"model": "openai/tiny", "api_base": f"http://{server}/v1", "api_key": "x"}
    config = {"model_list": [{"model_name": MODEL, "litellm_params": model}], "general_settings": {"master_key": KEY}}
    (where / "litellm.yaml").write_text(json.dumps(config))  # JSON is YAML
    command = [binary, "--config", "litellm.yaml", "--host", "127.0.0.1", "--port", str(port), "--num_workers", "1"]
    quiet = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_LOG": "ERROR"}
    pid = stack.enter_context(running(*command, where=where, **quiet))
    until(partial(is_open, port), where, 120)
    return System("LiteLLM's proxy", f"127.0.0.1:{port}", [pid])


def start_router(stack: ExitStack, where: Path, name: str, servers: Iterable[str], *options: str) -> System:
    """Start smg or vllm-router in front of servers ("host:port"), and wait until it responds."""
    port = free_port()
    command = [str(PEERS / "bin/python"), "-m", f"{name.replace('-', '_')}.launch_router", *options]
    command += ["--host", "127.0.0.1", "--port", str(port), "--log-level", "error"]
    command += ["--prometheus-host", "127.0.0.1", "--prometheus-port", str(free_port())]
    command += ["--disable-tokenizer-autoload"] if name == "smg" else []
    command += ["--worker-startup-check-interval", "1", "--worker-urls", *(f"http://{one}" for one in servers)]
    pid = stack.enter_context(running(*command, where=where, HF_HUB_OFFLINE="1", DO_NOT_TRACK="1"))
    system = System(name, f"127.0.0.1:{port}", [pid])
    until(system.responds, where)
    return system


def start_node(stack: ExitStack, where: Path, name: str, flags: Sequence[str] = (), models: str = "") -> System:
    """Start a node through the CLI. models: the content of its models file."""
    key_file, ready = where / "model.key", where / f"{name}.json"
    if not key_file.exists():
        key_file.touch(0o600)
        key_file.write_text(KEY)
    command = [sys.executable, "-m", "meshnode", "start", "--port", "0", "--name", name, "--workers", "0", *flags]
    command += ["--model-key-file", str(key_file), "--ready-file", str(ready), "--log-level", "error"]
    if models:
        (where / f"{name}.toml").write_text(models)
        command += ["--models", f"{name}.toml"]
    variables = {"MESHNODE_CONFIG_FILE": "", "MESHNODE_KEY_FILE": str(user_key_file())}  # the key of this process
    pid = stack.enter_context(running(*command, where=where, **variables))
    until(ready.exists, where)
    addresses = json.loads(ready.read_text())
    return System(name, addresses["http"], [pid], addresses["gossip"])
