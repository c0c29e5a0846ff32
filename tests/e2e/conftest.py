"""Fixtures that run nodes as real processes and always clean them up."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.e2e.laptop import Laptop
from tests.support.commands import COMMANDS, Process
from tests.support.commands import ROOT as ROOT
from tests.support.node_tokens import authorization
from tests.support.waiting import have_voters, wait_until

VOTERS = 5  # the default of the `voters` setting
PATIENCE_S = 200.0  # reached on failure only
APP = "tests.e2e.app:app"


def get(address: str, path: str, token: str | None = None) -> Any:
    """Send a GET request to a node and return the parsed JSON. token: that of a node in this process."""
    headers = {"Authorization": f"Bearer {token}"} if token else authorization(address)
    connection = http.client.HTTPConnection(address, timeout=PATIENCE_S)
    try:
        connection.request("GET", path, headers=headers)
        return json.loads(connection.getresponse().read())
    finally:
        connection.close()


def processes_with(variable: str, value: str) -> list[int]:
    """Return the PIDs of processes started with this environment value (Linux only)."""
    found = []
    for path in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):  # it has ended, or is another user's
            if f"{variable}={value}".encode() in path.read_bytes().split(b"\0"):
                found.append(int(path.parent.name))
    return found


@dataclass
class RunningNode:
    process: Process
    ready: dict[str, Any]
    log: Path

    @property
    def seed(self) -> str:
        return str(self.ready["gossip"])

    @property
    def http(self) -> str:
        return str(self.ready["http"])

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(PATIENCE_S)

    def terminate(self) -> int:
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(PATIENCE_S)


class Cluster:
    """Starts nodes with `meshnode start`, each with its own files under `folder`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.nodes: list[RunningNode] = []
        self._starting: list[tuple[Process, Path, Path]] = []
        # Not under `folder`, whose path is too long for Unix sockets. Killed nodes leave theirs behind.
        self._temporary = tempfile.mkdtemp(prefix="mn-")
        self.environment = {
            **os.environ,
            "MESHNODE_RUNTIME_DIR": str(folder / "run"),
            "TMPDIR": self._temporary,
            "PYTHONPATH": str(ROOT),
            "COLUMNS": "120",
        }

    def launch(self, name: str, *seeds: str, app: str | None = APP, arguments: tuple[str, ...] = ()) -> None:
        """Start a node without waiting for it; `collect` waits."""
        ready, log = self.folder / f"{name}.ready", self.folder / f"{name}.log"
        ready.unlink(missing_ok=True)  # left by a previous run
        log.unlink(missing_ok=True)  # not truncated: NODE_LOGS still reads the previous process's log
        command = ["start", "--name", name, "--port", "0", "--ready-file", str(ready)]
        command += ["--join-timeout", str(PATIENCE_S)]
        for seed in seeds:
            command += ["--seed", seed]
        if app is not None:
            command += ["--app", app]
        with log.open("wb") as output:
            process = COMMANDS.start(*command, *arguments, out=output, err=output, env=self.environment, cwd=ROOT)
        self._starting.append((process, ready, log))

    def collect(self) -> list[RunningNode]:
        """Wait until every launched node serves."""
        collected = []
        for process, ready, log in self._starting:

            def served(process: Process = process, ready: Path = ready, log: Path = log) -> bool:
                if process.poll() is not None:
                    raise AssertionError(f"node exited with {process.poll()}:\n{log.read_text()}")
                return ready.exists()

            wait_until(served, f"{ready.name}; its log: {log}")
            collected.append(RunningNode(process, json.loads(ready.read_text()), log))
        self.nodes += collected
        self._starting.clear()
        return collected

    def start(self, name: str, *seeds: str, app: str | None = APP, arguments: tuple[str, ...] = ()) -> RunningNode:
        self.launch(name, *seeds, app=app, arguments=arguments)
        return self.collect()[0]

    def start_many(self, count: int, *arguments: str) -> list[RunningNode]:
        """Start a founder and `count - 1` nodes seeded with its address; wait until membership and voters settle."""
        founder = self.start("node-1", arguments=arguments)
        for number in range(2, count + 1):
            self.launch(f"node-{number}", founder.seed, arguments=arguments)
        nodes = [founder, *self.collect()]
        for node in nodes:
            self.wait_for_states(node, alive=count)
        self.wait_for_voters(*nodes)
        return nodes

    def wait_for_voters(self, *nodes: RunningNode) -> None:
        """Wait until these equally steady nodes are voters or learners. At first, only the founder has the log."""
        replica_count = min(VOTERS, len(nodes))
        count = replica_count if replica_count % 2 else replica_count - 1

        def converged() -> bool:
            replicas = [one for one in map(self.status, nodes) if one["node_id"] in one["voters"] + one["learners"]]
            return len(replicas) == replica_count and have_voters(replicas, count)

        wait_until(converged, f"{count} voters")

    def leader(self, *nodes: RunningNode) -> RunningNode:
        """Wait until one of these nodes leads, and return it."""

        def leading() -> RunningNode | None:
            return next((node for node in nodes if self.status(node)["leader"] == node.ready["node_id"]), None)

        found: RunningNode = wait_until(leading, "a leader")
        return found

    def meshnode(self, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run the command line."""
        done = COMMANDS.run(*arguments, env=self.environment, cwd=ROOT, timeout_s=2 * PATIENCE_S)
        if check and done.returncode:
            raise AssertionError(f"meshnode {' '.join(arguments)} exited with {done.returncode}:\n{done.stderr}")
        return done

    def json(self, *arguments: str) -> Any:
        return json.loads(self.meshnode(*arguments, "--json").stdout)

    def members(self, node: RunningNode) -> list[dict[str, Any]]:
        response: list[dict[str, Any]] = self._get(node, "/members")
        return response

    def status(self, node: RunningNode) -> dict[str, Any]:
        response: dict[str, Any] = self._get(node, "/status")
        return response

    def _get(self, node: RunningNode, path: str) -> Any:
        try:
            return get(node.http, path)
        except OSError as error:
            try:
                code = node.process.wait(5.0)  # the exit code arrives slightly later
            except subprocess.TimeoutExpired:
                raise error from None
            raise AssertionError(f"{node.ready['name']} ended with {code}:\n{node.log.read_text()}") from error

    def states(self, node: RunningNode) -> dict[str, int]:
        states: dict[str, int] = {}
        for member in self.members(node):
            states[member["state"]] = states.get(member["state"], 0) + 1
        return states

    def wait_for_states(self, node: RunningNode, **states: int) -> None:
        wait_until(lambda: self.states(node) == states, f"{node.ready['name']} to see {states}")

    def wait_for_state(self, name: str, state: str, at: RunningNode) -> None:
        wait_until(lambda: self.state_of(name, at) == state, f"{at.ready['name']} to see {name} {state}")

    def state_of(self, name: str, at: RunningNode) -> str | None:
        return next((member["state"] for member in self.members(at) if member["name"] == name), None)

    def close(self) -> None:
        """Kill the nodes and check that no process survives. Graceful shutdown has its own tests."""
        processes = [node.process for node in self.nodes] + [process for process, _, _ in self._starting]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait(PATIENCE_S)
        try:
            wait_until(lambda: not self._remaining_pids(), "workers to die with their nodes")
        finally:
            for pid in self._remaining_pids():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            shutil.rmtree(self._temporary, ignore_errors=True)

    def _remaining_pids(self) -> list[int]:
        """Return the PIDs of this cluster's remaining workers and commands."""
        return processes_with("TMPDIR", self._temporary)


def shared_cluster(count: int, folder: Path, module: ModuleType) -> Iterator[Cluster]:
    """Yield a cluster of `count` nodes, named from `node-1`. The module's optional NODE holds extra arguments."""
    cluster = Cluster(folder)
    try:
        cluster.start_many(count, *getattr(module, "NODE", ()))
        yield cluster
    finally:
        cluster.close()


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Two nodes shared by a module's tests, which must leave them unchanged."""
    yield from shared_cluster(2, tmp_path_factory.mktemp("pair"), request.module)


@pytest.fixture(scope="module")
def trio(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Three nodes shared by a module's tests, which must leave them unchanged."""
    yield from shared_cluster(3, tmp_path_factory.mktemp("trio"), request.module)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    try:
        yield cluster
    finally:
        cluster.close()


@pytest.fixture
def laptop(tmp_path):
    laptop = Laptop(tmp_path)
    yield laptop
    laptop("down", code=None)
    laptop("cluster down --delete")
