"""Hosts with addresses of their own, in network namespaces on one machine: real links that can be cut.

    mn…-switch (a bridge)
      |-- mn…-a   10.77.0.1
      |-- mn…-b   10.77.0.2
      `-- mn…-c   10.77.0.3      (and mn…-d, where four are needed)

All changes are confined to these namespaces. A link is cut in one direction with a wrong permanent neighbor entry,
which drops packets silently and needs only iproute2.
"""

from __future__ import annotations

import ctypes
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

import pytest

from tests.e2e.conftest import PATIENCE_S, ROOT, get, processes_with
from tests.support.commands import COMMANDS, Process
from tests.support.waiting import wait_until

NAMES = ("a", "b", "c")
MORE = (*NAMES, "d")  # for tests that need four hosts
_ADDRESS = {name: f"10.77.0.{number}" for number, name in enumerate((*MORE, "e"), 1)}
ADDRESS = {name: _ADDRESS[name] for name in NAMES}
PORT, HTTP_PORT = 7700, 7705
_NOBODY = "02:00:00:00:00:fe"
_CLONE_NEWNET = 0x40000000


class NoNamespaces(Exception):
    """Network namespaces are unavailable."""


def ip(*arguments: str, inside: str | None = None) -> None:
    """Run `ip`, optionally in a namespace. Raises NoNamespaces with its stderr."""
    command = ["ip", *(("-n", inside) if inside else ()), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30)
    if done.returncode:
        raise NoNamespaces(f"{' '.join(command)}: {done.stderr.strip()}")


def _enter(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


@dataclass
class Lab:
    """The hosts, their links, and the nodes on them. `environment` is what nodes start with."""

    folder: Path
    names: tuple[str, ...] = NAMES
    prefix: str = field(default_factory=lambda: f"mn{secrets.token_hex(3)}")
    cuts: set[tuple[str, str]] = field(default_factory=set)
    processes: dict[str, Process] = field(default_factory=dict)
    environment: dict[str, str] = field(default_factory=dict)
    # Not under `folder`, whose path is too long for Unix sockets. Killed nodes leave theirs behind.
    temporary: str = field(default_factory=lambda: tempfile.mkdtemp(prefix="mn-"))

    def build(self) -> None:
        """Create the namespaces and links. Raises NoNamespaces."""
        if os.geteuid() != 0:
            raise NoNamespaces("network namespaces require root")
        if shutil.which("ip") is None:
            raise NoNamespaces("`ip` is missing; install iproute2")
        switch = self.namespace("switch")
        ip("netns", "add", switch)
        ip("link", "add", "bridge", "type", "bridge", inside=switch)
        ip("link", "set", "bridge", "up", inside=switch)
        for name in self.names:
            host = self.namespace(name)
            ip("netns", "add", host)
            ip("link", "add", "eth0", "type", "veth", "peer", "name", f"to-{name}", "netns", switch, inside=host)
            ip("link", "set", f"to-{name}", "master", "bridge", "up", inside=switch)
            ip("address", "add", f"{_ADDRESS[name]}/24", "dev", "eth0", inside=host)
            ip("link", "set", "eth0", "up", inside=host)
            ip("link", "set", "lo", "up", inside=host)

    def missing(self, what: str) -> NoReturn:
        """Skip the test because a prerequisite is missing; fail in CI."""
        if os.environ.get("CI") == "true":
            pytest.fail(f"{what}, which CI must have")
        pytest.skip(what)

    def stop(self) -> None:
        """Kill the nodes and check that no process survives."""
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait(PATIENCE_S)
        self.processes.clear()
        try:
            wait_until(lambda: not self._remaining_pids(), "workers to die with their nodes")
        finally:
            for pid in self._remaining_pids():
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def _remaining_pids(self) -> list[int]:
        """Return the PIDs of this lab's remaining workers and commands."""
        return processes_with("TMPDIR", self.temporary)

    def close(self) -> None:
        """Stop the nodes and delete any namespaces that were created."""
        self.stop()
        if shutil.which("ip") is not None:
            for name in (*self.names, "switch", "router", "hidden"):
                subprocess.run(["ip", "netns", "del", self.namespace(name)], capture_output=True, timeout=30)
        shutil.rmtree(self.temporary, ignore_errors=True)

    def namespace(self, name: str) -> str:
        return f"{self.prefix}-{name}"

    def address(self, name: str) -> str:
        return _ADDRESS[name]

    @contextmanager
    def inside(self, name: str) -> Iterator[None]:
        """Move this thread to a host. The sockets, threads and processes that it creates meanwhile stay there."""
        with Path("/proc/thread-self/ns/net").open() as own, Path("/run/netns", self.namespace(name)).open() as host:
            _enter(host.fileno())
            try:
                yield
            finally:
                _enter(own.fileno())

    # Links.

    def cut(self, sender: str, receiver: str) -> None:
        """Drop packets from `sender` to `receiver`, in that direction only."""
        ip(
            "neighbor", "replace", _ADDRESS[receiver], "lladdr", _NOBODY, "dev", "eth0", "nud", "permanent",
            inside=self.namespace(sender),
        )  # fmt: skip
        self.cuts.add((sender, receiver))

    def cut_both_ways(self, one: str, *others: str) -> None:
        for other in others:
            self.cut(one, other)
            self.cut(other, one)

    def unplug(self, host: str) -> None:
        """Drop all packets of a host at once, for good."""
        ip("link", "set", f"to-{host}", "nomaster", inside=self.namespace("switch"))

    def heal(self) -> None:
        """Restore all links."""
        for sender, receiver in self.cuts:
            ip("neighbor", "del", _ADDRESS[receiver], "dev", "eth0", inside=self.namespace(sender))
        self.cuts.clear()

    # Nodes.

    def open(self, host: str, *arguments: str, output: Path, errors: Path) -> Process:
        """Start a CLI command on a host; the caller must wait for it."""
        with output.open("wb") as out, errors.open("wb") as err:
            return COMMANDS.start(
                *arguments, out=out, err=err, env=self.variables(host), cwd=ROOT, namespace=self.namespace(host)
            )

    def python(self, host: str, *arguments: str, output: Path, errors: Path) -> subprocess.Popen[bytes]:
        """Start Python on a host with stdin piped; the caller must wait for it."""
        command = ["ip", "netns", "exec", self.namespace(host), sys.executable, *arguments]
        with output.open("wb") as out, errors.open("wb") as err:
            return subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=out, stderr=err, env=self.variables(host), cwd=ROOT
            )

    def meshnode(self, host: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run the command line on a host."""
        return COMMANDS.run(
            *arguments, env=self.variables(host), cwd=ROOT, timeout_s=2 * PATIENCE_S, namespace=self.namespace(host)
        )

    def doctor_passes(self, host: str, *addresses: str) -> bool:
        """Whether `meshnode doctor` passes on a host. A stalled node can cause a transient timeout."""
        return self.meshnode(host, "doctor", *addresses).returncode == 0

    def start(
        self,
        host: str,
        *hosts: str,
        seeds: Sequence[str] = (),
        bind: str = "0.0.0.0",
        advertise: str | None = "",
        options: Sequence[str] = (),
    ) -> None:
        """Start a node on a host, seeded with `hosts` and `seeds`. Use `wait_started` to wait for it.

        `advertise` defaults to the host's address; None omits the flag.
        """
        ready = self.folder / f"{host}.ready"
        ready.unlink(missing_ok=True)
        arguments = ["start", "--name", host, "--bind", bind, "--port", str(PORT), "--ready-file", str(ready)]
        arguments += ["--join-timeout", str(PATIENCE_S), *options]
        if advertise is not None:
            arguments += ["--advertise", advertise or _ADDRESS[host]]
        arguments += [f"--seed={seed}" for seed in (*(f"{ADDRESS[one]}:{PORT}" for one in hosts), *seeds)]
        with (self.folder / f"{host}.log").open("ab") as log:
            self.processes[host] = COMMANDS.start(
                *arguments, out=log, err=log, env=self.variables(host), cwd=ROOT, namespace=self.namespace(host)
            )

    def start_all(self) -> None:
        """Start a node on each host and wait until they have met."""
        first, *others = self.names
        self.start(first)
        self.wait_started(first)
        for host in others:
            self.start(host, first)
        for host in others:
            self.wait_started(host)
        wait_until(self.converged, "the hosts to meet")

    def wait_started(self, host: str) -> None:
        def served() -> bool:
            self.check_running(host)
            return (self.folder / f"{host}.ready").exists()

        wait_until(served, f"node {host} to serve")

    def check_running(self, host: str) -> None:
        if self.processes[host].poll() is not None:
            raise AssertionError(f"node {host} ended:\n{(self.folder / f'{host}.log').read_text()}")

    def members(self, host: str) -> dict[str, dict[str, Any]]:
        """Members by name, as the node on a host sees them."""
        return {member["name"]: member for member in self.ask(host, "/members")}

    def states(self, host: str) -> dict[str, str]:
        return {name: member["state"] for name, member in self.members(host).items()}

    def converged(self) -> bool:
        everybody = dict.fromkeys(self.names, "alive")
        return all(self.states(host) == everybody for host in self.names)

    def ask(self, host: str, path: str) -> Any:
        """Send a GET request to the node on a host and return the parsed JSON."""
        try:
            with self.inside(host):
                return get(f"127.0.0.1:{HTTP_PORT}", path)
        except ConnectionError:
            self.check_running(host)
            raise

    def variables(self, host: str) -> dict[str, str]:
        """Return the environment for processes on a host."""
        return {
            **os.environ,
            "MESHNODE_RUNTIME_DIR": str(self.folder / f"run-{host}"),
            "TMPDIR": self.temporary,
            "PYTHONPATH": str(ROOT),
            "COLUMNS": "120",
            **self.environment,
        }


@contextmanager
def in_lab(folder: Path, profile: str, names: tuple[str, ...] = NAMES) -> Iterator[Lab]:
    """Yield a lab with a mesh key and no nodes. Without namespaces, skip the test (fail in CI)."""
    lab = Lab(folder, names)
    try:
        try:
            lab.build()
        except NoNamespaces as error:
            lab.missing(f"no network namespaces: {error}")
        key = folder / "mesh.key"
        made = lab.meshnode("a", "keygen", "--out", str(key))
        assert made.returncode == 0, made.stderr
        lab.environment = {"MESHNODE_GOSSIP_PROFILE": profile, "MESHNODE_KEY_FILE": str(key)}
        yield lab
    finally:
        lab.close()


def open_lab(folder: Path, profile: str, **environment: str) -> Iterator[Lab]:
    """A lab with a keyed node on each host, all alive."""
    with in_lab(folder, profile) as lab:
        lab.environment |= environment
        lab.start_all()
        yield lab


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    yield from open_lab(tmp_path_factory.mktemp("netns"), "local")


@pytest.fixture
def lab(running: Lab) -> Iterator[Lab]:
    """Three hosts, converged before each test and healed after it."""
    wait_until(running.converged, "all hosts to be together")
    yield running
    running.heal()
