"""An unattended mesh finishes its work and recovers from faults without an operator.

Processes that exit are restarted with the same arguments, as systemd or Docker would do.
"""

from __future__ import annotations

import asyncio
import http.client
import os
import random
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import meshnode
from meshnode.evaluation.results import Progress
from tests.e2e.conftest import PATIENCE_S, Cluster, RunningNode, get
from tests.e2e.lm_app import examples
from tests.e2e.model_server import ModelServer
from tests.support.ports import free_base
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux process control"),
    pytest.mark.timeout(1200),
]

COUNT = 48
FAULT_AFTER = 8  # examples done when the fault strikes
LATENCY = ("--latency", "0.05")
CONFIG = """\
app = "tests.acceptance.faults.unattended_app:app"
worker_threads = 4
gossip_profile = "local"
voters = 3

[models.best]
any_of = ["one", "two"]

[controllers.models]
mode = "act"

[controllers.workers]
mode = "act"
max = 2

[controllers.limits]
mode = "act"
"""


async def ask_models_that_only_failed(client: meshnode.Node) -> None:
    """Such a model is listed as failing until its first response, and the group may never send it another request."""
    for _, offer in client.models.offers():
        if offer.state == "ok" and offer.failed and not offer.answered:
            with suppress(meshnode.MeshError):
                await client.models.chat(offer.model, "Hello", reuse=False)


class Hosts:
    """Three hosts with a node each; the first two have a model server beside it."""

    def __init__(self, cluster: Cluster, folder: Path, rng: random.Random) -> None:
        self.cluster, self.rng = cluster, rng
        self.servers = {name: ModelServer(folder / name) for name in ("one", "two")}
        self.commands: dict[str, tuple[str, ...]] = {}
        self.nodes: dict[str, RunningNode] = {}
        self.later: list[threading.Timer] = []
        for name, server in self.servers.items():
            (folder / name).mkdir()
            server.start(*LATENCY)
        (folder / "meshnode.toml").write_text(CONFIG)
        bases = [free_base() for _ in range(3)]
        for number, (base, model) in enumerate(zip(bases, ("one", "two", None), strict=True), 1):
            offered = ("--model", f"{model}={self.servers[model].base}") if model is not None else ()
            others = [argument for other in bases if other != base for argument in ("--seed", f"127.0.0.1:{other}")]
            data = str(folder / f"data-{number}")
            self.commands[f"node-{number}"] = (
                *("--config", str(folder / "meshnode.toml"), "--port", str(base), "--data-dir", data),
                *("--bootstrap-expect", "3", *others, *offered),
            )
        for name, command in self.commands.items():
            cluster.launch(name, app=None, arguments=command)
        self.nodes = dict(zip(self.commands, cluster.collect(), strict=True))

    async def supervise(self) -> None:
        """Restart nodes that exit, until cancelled."""
        while True:
            for name, node in list(self.nodes.items()):
                if node.process.poll() is not None:
                    start = lambda name=name: self.cluster.start(name, app=None, arguments=self.commands[name])  # noqa: E731
                    self.nodes[name] = await asyncio.to_thread(start)
            await asyncio.sleep(0.2)

    def after(self, seconds: float, act: Callable[[], object]) -> None:
        """Run `act` in the background after a delay."""
        timer = threading.Timer(seconds, act)
        self.later.append(timer)
        timer.start()

    async def wait_healthy(self, client: meshnode.Node) -> None:
        """Wait until every node reports itself and its peers healthy."""
        problem: Any = None

        def find_problems() -> Any:
            for name, node in list(self.nodes.items()):
                try:
                    health, members, models, status = (
                        get(node.http, path) for path in ("/health", "/members", "/models", "/status")
                    )
                    for response in (health, members, models, status):
                        if isinstance(response, dict) and "error" in response:
                            return name, response["error"]  # it joined between two requests
                except (OSError, http.client.HTTPException) as error:
                    return name, repr(error)  # it is down or starting
                alive = sum(member["state"] == "alive" and member["role"] == "node" for member in members)
                states = {one["model"]: one["state"] for one in models if one["model"] != "best"}
                if health["status"] != "ok" or alive != 3 or states != {"one": "ok", "two": "ok"}:
                    parts = health["components"].items()
                    return (
                        name,
                        {key: part for key, part in parts if part["status"] not in ("ok", "off")},
                        alive,
                        states,
                    )
                if status["leader"] is None:
                    return name, "no leader"
            return None

        try:
            async with asyncio.timeout(PATIENCE_S):
                for timer in self.later:
                    await asyncio.to_thread(timer.join)
                while (problem := await asyncio.to_thread(find_problems)) is not None:
                    await ask_models_that_only_failed(client)
                    await asyncio.sleep(0.2)
        except TimeoutError as error:
            raise AssertionError(f"the mesh did not recover: {problem}") from error

    # Faults.

    def some_node(self) -> RunningNode:
        return self.rng.choice(list(self.nodes.values()))

    def some_worker(self) -> int:
        node = self.some_node()

        def started() -> list[int]:
            return [one["pid"] for one in get(node.http, "/health")["components"]["workers"]["workers"] if one["pid"]]

        return int(self.rng.choice(wait_until(started, "a started worker")))

    def worker_dies(self) -> None:
        os.kill(self.some_worker(), signal.SIGKILL)

    def worker_hangs(self) -> None:
        os.kill(self.some_worker(), signal.SIGSTOP)

    def node_dies(self) -> None:
        self.some_node().process.kill()

    def leader_dies(self) -> None:
        leader = get(self.some_node().http, "/status")["leader"]
        next(node for node in self.nodes.values() if node.ready["node_id"] == leader).process.kill()

    def all_workers_die(self) -> None:
        for worker in get(self.some_node().http, "/health")["components"]["workers"]["workers"]:
            os.kill(worker["pid"], signal.SIGKILL)

    def node_stands_still(self) -> None:
        process = self.some_node().process
        process.send_signal(signal.SIGSTOP)
        self.after(3.0, lambda: process.send_signal(signal.SIGCONT))

    def model_dies(self) -> None:
        server = self.rng.choice(list(self.servers.values()))
        server.kill()
        self.after(2.0, lambda: server.start(*LATENCY))

    def both_models_die(self) -> None:
        for server in self.servers.values():
            server.kill()
            self.after(2.0, lambda server=server: server.start(*LATENCY))

    def model_stands_still(self) -> None:
        server = self.rng.choice(list(self.servers.values()))
        server.signal(signal.SIGSTOP)
        self.after(3.0, lambda: server.signal(signal.SIGCONT))

    def model_fails_and_refuses(self) -> None:
        server = self.rng.choice(list(self.servers.values()))
        server.kill()
        server.start(*LATENCY, "--failure-rate", "0.3", "--rate", "100", "--burst", "4")
        self.after(4.0, server.kill)
        self.after(4.5, lambda: server.start(*LATENCY))


@asynccontextmanager
async def hosts(cluster: Cluster, folder: Path, seed: int) -> AsyncIterator[tuple[Hosts, meshnode.Node]]:
    """Yield a supervised mesh and a client connected to it."""
    found = await asyncio.to_thread(Hosts, cluster, folder, random.Random(seed))
    supervising = asyncio.ensure_future(found.supervise())
    seeds = [node.seed for node in found.nodes.values()]
    config = meshnode.Config(port=0, role="client", http=False, seeds=seeds, gossip_profile="local")
    try:
        async with meshnode.Node(config) as client:
            await found.wait_healthy(client)
            yield found, client
    finally:
        supervising.cancel()
        with suppress(asyncio.CancelledError):
            await supervising
        for timer in found.later:
            timer.cancel()
        for server in found.servers.values():
            with suppress(ProcessLookupError):
                server.signal(signal.SIGCONT)
            server.kill()


async def run_faults(mesh: Hosts, client: meshnode.Node, faults: list[str]) -> None:
    """Inject each fault during an evaluation; check that the evaluation completes and the mesh recovers."""
    for fault in faults:
        injected: list[asyncio.Future[None]] = []

        def watch(progress: Progress, fault: str = fault, injected: list[asyncio.Future[None]] = injected) -> None:
            if progress.done >= FAULT_AFTER and not injected:
                injected.append(asyncio.ensure_future(asyncio.to_thread(getattr(mesh, fault))))

        async with asyncio.timeout(PATIENCE_S):
            result = await client.evaluate(
                "word_of", examples(COUNT), metric="exact", distributed=True, on_progress=watch, keep=False
            )
            await injected[0]
        assert (result.examples, result.failed, result.score) == (COUNT, 0, 75.0), fault
        await mesh.wait_healthy(client)


async def test_mesh_recovers_unattended(cluster: Cluster, tmp_path: Path) -> None:
    async with hosts(cluster, tmp_path, seed=1) as (mesh, client):
        await run_faults(mesh, client, ["worker_dies", "model_dies", "node_dies"])


@pytest.mark.soak
async def test_ten_faults_repeated_in_random_order(cluster: Cluster, tmp_path: Path) -> None:
    rng = random.Random(int(os.environ.get("SEEDS", "1")))
    faults = [
        *("worker_dies", "worker_hangs", "all_workers_die", "node_dies", "leader_dies", "node_stands_still"),
        *("model_dies", "both_models_die", "model_stands_still", "model_fails_and_refuses"),
    ]
    async with hosts(cluster, tmp_path, seed=rng.randrange(1000)) as (mesh, client):
        for _ in range(3):
            await run_faults(mesh, client, rng.sample(faults, len(faults)))
