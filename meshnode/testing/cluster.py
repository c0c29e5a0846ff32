"""`Cluster`: starts a mesh, injects faults, and cleans up."""

from __future__ import annotations

import atexit
import json
import os
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import meshnode
from meshnode.cluster.security.keyfile import create_key_file
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.detached_process import wait_until
from meshnode.core.host.inherited_settings import MESH_WIDE_SETTINGS
from meshnode.core.host.node_client import get_json
from meshnode.core.host.node_registry import LocalNode
from meshnode.errors import Closed, ConfigError, InvalidInput, MeshError, MeshTimeout, Unreachable
from meshnode.testing.containers import DockerProject
from meshnode.testing.hosts import KEY_FILE, TOKEN_FILE, Hosts, ProcessHosts
from meshnode.testing.reaper import Reaper

if TYPE_CHECKING:
    from meshnode.node.blocking.client import BlockingMesh

TIMEOUT_S = 90.0
FAILURE_LOG_LINES = 30


class Cluster:
    """A mesh of real nodes, "node-1" and so on, which runs inside a `with` block.

    The nodes have a mesh key and data directories, and run jobs. Entering waits until they tolerate failures. Leaving
    removes everything, and adds the nodes' logs to an exception. The cluster also ends with the process that entered
    it, even if that is killed.

    Args:
        nodes: their number.
        app: "module:attribute", imported from `folder`.
        docker: run containers of `image` instead of processes.
        image: the name of that Docker image.
        folder: the nodes' working directory.
        env: environment variables of the nodes.
        **settings: their `Config` fields.

    Raises:
        InvalidInput: `nodes` is below 1, or `app` is not a location.
        MeshError: a node did not start.

    Examples:
        >>> with meshnode.testing.Cluster(3) as cluster:
        ...     cluster.leader() in cluster.names
        True
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        app: str | None = None,
        docker: bool = False,
        image: str = "meshnode",
        folder: str | Path = ".",
        env: Mapping[str, str] | None = None,
        **settings: Any,
    ) -> None:
        if nodes < 1:
            raise InvalidInput(f"a cluster needs at least one node, not {nodes}")
        if not isinstance(app, str | None):
            raise InvalidInput('nodes import the app themselves; give its location, such as app="app:app"')
        self.names = [f"node-{number}" for number in range(1, nodes + 1)]
        self._image, self._folder, self._env = image if docker else None, Path(folder).absolute(), env or {}
        no_jobs = {"accept_apps": None} if settings.get("workers") == 0 else {}
        self._settings: dict[str, Any] = {"app": app, "gossip_profile": "local", **no_jobs, **settings}
        self._token = secrets.token_urlsafe(32)
        self._running: dict[str, LocalNode] = {}
        self._cut_off: set[str] = set()
        self._stack, self._clients = ExitStack(), ExitStack()
        self._hosts: Hosts | None = None
        self._owner_pid: int | None = None

    def __enter__(self) -> Self:
        self._owner_pid = os.getpid()
        atexit.register(self._abandon)
        try:
            self._directory = Path(tempfile.mkdtemp(prefix="mesh-"))
            project = DockerProject(f"meshnode-{secrets.token_hex(4)}")
            self._stack.callback(Reaper(str(self._directory), project.label if self._image else "").close)
            self._stack.callback(shutil.rmtree, self._directory, ignore_errors=True)
            create_key_file(self._directory / KEY_FILE)
            write_atomic(self._directory / TOKEN_FILE, self._token.encode())
            self._hosts = self._make_hosts(project)
            self._stack.callback(self._hosts.close)
            self._start(self.names[0])
            # A node that accepts pushes starts even if its app does not load.
            if self._settings["app"] and self.get(self.names[0], "/health")["components"]["workers"].get("problem"):
                raise MeshError(f"the app {self._settings['app']} does not load from {self._folder}; see the log")
            self._start(*self.names[1:])
            self._wait(self._has_formed, "the nodes have not formed a mesh", TIMEOUT_S)
        except BaseException as error:
            self.__exit__(type(error), error, None)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if os.getpid() != self._owner_pid:  # an exiting forked child must not remove its parent's cluster
            return
        with self._stack, self._clients, suppress(MeshError):
            if error is not None:
                error.add_note(self.logs(lines=FAILURE_LOG_LINES))
        atexit.unregister(self._abandon)
        self._hosts, self._running, self._cut_off = None, {}, set()

    def connect(self, name: str | None = None, **options: Any) -> BlockingMesh:
        """Return a client that closes with the cluster.

        Args:
            name: its seed.
            **options: as for `meshnode.connect`.
        """
        return self._clients.enter_context(meshnode.connect(**{**self.client_settings(name), **options}))

    def client_settings(self, name: str | None = None) -> dict[str, Any]:
        """Return the settings of a client, for asyncio: `Node(Config(**cluster.client_settings()))`."""
        names = [name] if name else self._reachable() or self.names
        seeds = [self._node(one).gossip for one in names]
        shared = {key: value for key, value in self._settings.items() if key in MESH_WIDE_SETTINGS}
        client = {"role": "client", "port": 0, "http": False, "outbound_only": self._image is not None}
        return {"seeds": seeds, "key_file": self._directory / KEY_FILE, **shared, **client}

    def leader(self, timeout_s: float = TIMEOUT_S) -> str:
        """Wait until the reachable nodes agree that one of them leads, and return its name. Raises MeshTimeout."""
        leaders: list[str] = []

        def agree() -> bool:
            statuses = [self.get(name, "/status") for name in self._reachable()]
            leaders[:] = [one["name"] for one in statuses if {each["leader"] for each in statuses} == {one["node_id"]}]
            return bool(leaders)

        self._wait(agree, "no leader was elected", timeout_s)
        return leaders[0]

    def kill(self, name: str) -> None:
        """Kill a node and its workers with SIGKILL. Its data stays."""
        self._host_of(name).kill(name)
        self._running.pop(name, None)

    def restart(self, name: str) -> None:
        """Start a node again with its data and ports, killing it first if it runs, and wait until it has joined."""
        if name in self._cut_off:
            raise InvalidInput(f"{name} is cut off, so it cannot join; call heal() first")
        self.kill(name)
        self._start(name)

    def partition(self, *names: str) -> None:
        """Cut each of these nodes off from all others, and from clients. Raises InvalidInput without `docker`."""
        for name in set(names) - self._cut_off:
            self._host_of(name).set_connected(name, connected=False)
            self._cut_off.add(name)

    def heal(self) -> None:
        """Undo every partition, and wait until the running nodes see each other."""
        for name in sorted(self._cut_off):
            self._host_of(name).set_connected(name, connected=True)
            self._cut_off.remove(name)
        self._wait(self._see_each_other, "the nodes have not found each other", TIMEOUT_S)

    def run(self, name: str, *arguments: str, timeout_s: float = TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Run a `meshnode` command on a node's host, even if that is cut off: `run("node-1", "vars", "list")`."""
        return self._host_of(name).run(name, arguments, capture_output=True, text=True, timeout=timeout_s)

    def get(self, name: str, path: str) -> Any:
        """Return the JSON of a node's HTTP route, such as "/status". Raises Unreachable or the node's error."""
        return get_json(self._node(name), path)

    def logs(self, *names: str, lines: int | None = None) -> str:
        """Return the logs of these nodes, or of all.

        Args:
            lines: only so many from the end of each.
        """
        logs = {name: self._host_of(name).log(name).splitlines() for name in names or self.names}
        return "\n".join(f"{name} | {line}" for name, log in logs.items() for line in log[-(lines or 0) :])

    def _abandon(self) -> None:
        """Close at exit. The clients stay open, because closing them needs threads, which can no longer start."""
        self._clients = ExitStack()
        self.__exit__(None, None, None)

    def _make_hosts(self, project: DockerProject) -> Hosts:
        variables = {f"MESHNODE_{name.upper()}": _as_text(value) for name, value in self._settings.items()}
        variables |= self._env
        if self._image is None:
            return ProcessHosts(self._directory, self._folder, variables)
        if find_spec("testcontainers") is None:
            raise ConfigError("containers need the testcontainers package; pip install 'meshnode[testing]'")
        from meshnode.testing.container_hosts import ContainerHosts

        return ContainerHosts(self._directory, self._folder, variables, self._image, project)

    def _start(self, *names: str) -> None:
        for name in names:
            self._host_of(name).start(name, self._reachable())
        for name in names:
            gossip, http = self._host_of(name).wait_ready(name)
            self._running[name] = LocalNode(http, self._token, gossip=gossip)

    def _host_of(self, name: str) -> Hosts:
        if self._hosts is None:
            raise Closed("the cluster is not running; use `with Cluster(...) as cluster`")
        if name not in self.names:
            raise InvalidInput(f"the cluster has no node {name!r}; its nodes: {', '.join(self.names)}")
        return self._hosts

    def _node(self, name: str) -> LocalNode:
        self._host_of(name)
        if name not in self._reachable():
            raise Unreachable(f"{name} is killed or cut off; call restart() or heal()")
        return self._running[name]

    def _reachable(self) -> list[str]:
        return [name for name in self._running if name not in self._cut_off]

    def _see_each_other(self) -> bool:
        views = (self.get(name, "/members") for name in self._running)
        return all(self._running.keys() <= {one["name"] for one in view if one["state"] == "alive"} for view in views)

    def _has_formed(self) -> bool:
        voters = min(len(self.names), self.get(self.names[0], "/config")["values"]["voters"])
        tolerances = (self.get(name, "/status").get("failure_tolerance") for name in self.names)
        return self._see_each_other() and all(one == (voters - 1) // 2 for one in tolerances)

    @staticmethod
    def _wait(condition: Callable[[], bool], failure: str, timeout_s: float) -> None:
        def holds() -> bool:
            with suppress(Unreachable):
                return condition()
            return False

        if not wait_until(holds, timeout_s):
            raise MeshTimeout(f"{failure} within {timeout_s:g} s; see the cluster's logs()")


def _as_text(value: Any) -> str:
    if isinstance(value, Mapping):
        return json.dumps(dict(value))
    if isinstance(value, list | tuple):
        return ",".join(value)
    return "" if value is None else str(value)
