"""Runs nodes in containers on one network, using testcontainers."""

from __future__ import annotations

import http.client
import io
import json
import shlex
import tarfile
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias

from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network

from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from tests.support.waiting import wait_until

TIMEOUT_S = 90.0
GOSSIP, HTTP = 7700, 7705
APP = Path(__file__).with_name("app.py")
Container: TypeAlias = Any  # our docker/ folder hides the library's types from mypy
#: A busy engine can be slow to respond.
CLIENT = {"timeout": 300}
TOKEN = "made-up-token-of-the-compose-test"
KEY_PATH = "/etc/meshnode/mesh.key"


def new_key(folder: Path) -> bytes:
    """Generate the contents of a new mesh key file."""
    path = folder / "mesh.key"
    save_keys(path, KeyFile((make_key(),)), new=True)
    content = path.read_bytes()
    path.unlink()
    return content


class Node:
    """One container. `name` is the node name and its network alias.

    Reads use HTTP at the container's address, which a Linux host can reach; commands use the CLI inside it. Command
    output goes through a file because a busy engine can lose the output of short commands.
    """

    def __init__(self, name: str, container: Container) -> None:
        self.name = name
        self.container = container

    @property
    def address(self) -> str | None:
        """Its IP address on its network; None while it is on none."""
        self.container.reload()
        networks = self.container.attrs["NetworkSettings"]["Networks"].values()
        return next((network["IPAddress"] for network in networks if network["IPAddress"]), None)

    def read(self, path: str) -> Any:
        """Send a GET request from the host; return the JSON, or None on failure."""
        address = self.address
        if address is None:
            return None
        connection = http.client.HTTPConnection(address, HTTP, timeout=15)
        try:
            connection.request("GET", path, headers={"Authorization": f"Bearer {TOKEN}"})
            response = connection.getresponse()
            content = response.read()
            return json.loads(content) if response.status == 200 else None
        except (OSError, http.client.HTTPException):
            return None
        finally:
            connection.close()

    def succeeds(self, *arguments: str) -> bool:
        """Run the command line inside; what it prints is left in /tmp/said."""
        command = f"meshnode {shlex.join(arguments)} > /tmp/said"
        return bool(self.container.exec_run(["sh", "-c", command]).exit_code == 0)

    def meshnode(self, *arguments: str) -> str | None:
        """Run the CLI in the container, even while disconnected; return its output, or None on failure."""
        if not self.succeeds(*arguments):
            return None
        packed = b"".join(self.container.get_archive("/tmp/said")[0])
        with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
            output = archive.extractfile("said")
            assert output is not None, "a file was asked for"
            return output.read().decode()

    def until_done(self, *arguments: str) -> str:
        """Retry a command until it succeeds; state is unavailable during elections."""
        output: list[str | None] = []

        def succeeds() -> bool:
            output[:] = [self.meshnode(*arguments)]
            return output[0] is not None

        wait_until(succeeds, f"{self.name}: meshnode {' '.join(arguments)}")
        assert output[0] is not None
        return output[0]

    def states(self) -> dict[str, str]:
        """Return member states by name as this node sees them; empty if it is unresponsive."""
        found = self.read("/members")
        if found is None and self.address is None:
            found = json.loads(self.meshnode("members", "--json") or "[]")
        return {one["name"]: one["state"] for one in found or ()}

    def stop(self) -> int:
        """Send SIGTERM and return the exit code, keeping the volume."""
        self.container.stop(timeout=int(TIMEOUT_S))
        return int(self.container.wait()["StatusCode"])

    def start(self) -> None:
        self.container.start()

    def kill(self) -> None:
        self.container.kill()
        self.container.wait()

    def logs(self) -> str:
        output: bytes = self.container.logs()
        return output.decode()


def put(node: Node, path: str, content: bytes) -> None:
    """Write a file in a container."""
    folder, _, name = path.rpartition("/")
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        entry = tarfile.TarInfo(name)
        entry.size, entry.mode = len(content), 0o444
        archive.addfile(entry, io.BytesIO(content))
    assert node.container.put_archive(folder, packed.getvalue())


@dataclass
class Mesh:
    """The containers of one network."""

    image: str
    network: Network
    key: bytes
    nodes: list[Node] = field(default_factory=list)

    def add(self, name: str, *, key: bytes | None, seeds: Iterable[str] = (), **settings: str) -> Node:
        """Start a container; does not wait for the node in it."""
        environment = {
            "MESHNODE_NAME": name,
            "MESHNODE_APP": "app:app",
            "MESHNODE_GOSSIP_PROFILE": "local",
            "MESHNODE_JOIN_TIMEOUT_S": "90",
            "MESHNODE_HTTP_BIND": "0.0.0.0",
            **({"MESHNODE_SEEDS": ",".join(f"{seed}:{GOSSIP}" for seed in seeds)} if seeds else {}),
            **settings,
        }
        container = (
            DockerContainer(self.image, docker_client_kw=CLIENT)
            .with_network(self.network)
            .with_network_aliases(name)
            .with_kwargs(hostname=name)
            .with_envs(**environment)
            .with_copy_into_container(APP.read_bytes(), "/app/app.py", 0o444)
        )
        if key is not None:
            container = container.with_env("MESHNODE_KEY_FILE", KEY_PATH)
            container = container.with_copy_into_container(key, KEY_PATH, 0o444)
        node = Node(name, container.start().get_wrapped_container())
        self.nodes.append(node)
        return node

    def drop(self, node: Node) -> None:
        """Remove a container with its volume."""
        self.nodes.remove(node)
        node.container.remove(force=True, v=True)

    def converged(self) -> bool:
        """Whether every node sees every node alive, and nobody else."""
        everybody = dict.fromkeys((node.name for node in self.nodes), "alive")
        return all(
            {name: state for name, state in node.states().items() if state != "left"} == everybody
            for node in self.nodes
        )

    def wait_converged(self) -> None:
        wait_until(self.converged, "all containers to see each other alive")

    def leader(self, *, by: Node) -> Node | None:
        """The leader of the shared state as one node knows it."""
        leader = (by.read("/status") or {}).get("leader")
        named = {one["node_id"]: one["name"] for one in by.read("/members") or ()}
        return next((node for node in self.nodes if leader and node.name == named.get(leader)), None)

    def close(self) -> None:
        for node in list(self.nodes):
            self.drop(node)
