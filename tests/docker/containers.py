"""Looks into a node's container, whichever way it was started."""

from __future__ import annotations

import http.client
import io
import json
import shlex
import tarfile
from pathlib import Path
from typing import Any, TypeAlias

from testcontainers.core.docker_client import DockerClient

from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.testing import Cluster
from tests.support.waiting import wait_until

TIMEOUT_S = 90.0
HTTP = 7705
APP = Path(__file__).with_name("app.py")
Container: TypeAlias = Any  # our docker/ folder hides the library's types from mypy
#: A busy engine can be slow to respond.
CLIENT = {"timeout": 300}
TOKEN = "made-up-token-of-the-compose-test"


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

    def __init__(self, name: str, container: Container, token: str = TOKEN) -> None:
        self.token = token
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
            connection.request("GET", path, headers={"Authorization": f"Bearer {self.token}"})
            response = connection.getresponse()
            content = response.read()
            return json.loads(content) if response.status == 200 else None
        except OSError, http.client.HTTPException:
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

    def kill(self) -> None:
        self.container.kill()
        self.container.wait()


def nodes_of(cluster: Cluster, engine: DockerClient) -> list[Node]:
    """The containers of a cluster, for the faults and checks that `Cluster` does not offer."""
    project, containers = cluster._hosts.project, engine.client.containers
    return [Node(name, containers.get(project.container(name)), cluster._token) for name in cluster.names]


def left_of(engine: DockerClient, project: str) -> tuple[list[Any], list[Any], list[Any]]:
    """A project's containers, networks and volumes."""
    its = {"label": f"com.docker.compose.project={project}"}
    client = engine.client
    return (
        client.containers.list(all=True, filters=its),
        client.networks.list(filters=its),
        client.volumes.list(filters=its),
    )
