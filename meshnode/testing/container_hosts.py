"""The hosts of a `Cluster`, as containers in a Testcontainers session."""
# ruff: noqa: D102 - `Hosts` documents the methods

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from testcontainers.core.config import testcontainers_config
from testcontainers.core.container import Reaper as Ryuk
from testcontainers.core.docker_client import DockerClient
from testcontainers.core.labels import create_labels
from testcontainers.core.network import Network

from meshnode.core.host.node_client import get_json
from meshnode.core.host.node_registry import LocalNode
from meshnode.errors import MeshError
from meshnode.shipping.collect_files import gather
from meshnode.testing import containers
from meshnode.testing.containers import GOSSIP_PORT, HTTP_PORT, LABEL, SETTINGS, DockerProject, docker
from meshnode.testing.hosts import KEY_FILE, TOKEN_FILE, Hosts
from meshnode.testing.ports import reserve_ports

_CLIENT = {"timeout": 300}  # a busy engine is slow to respond
_PATHS = {"MESHNODE_TOKEN_FILE": f"/etc/meshnode/{TOKEN_FILE}", "MESHNODE_ACCEPT_APPS": "/var/lib/meshnode/apps"}


class ContainerHosts(Hosts):
    """Containers on one network, with their ports on this machine's loopback address."""

    def __init__(
        self, directory: Path, folder: Path, variables: Mapping[str, str], image: str, project: DockerProject
    ) -> None:
        containers.check_image(image)
        self._image, self._variables = image, {**SETTINGS, **_PATHS, **variables}
        self._token = (directory / TOKEN_FILE).read_text()
        self._files = {f"/etc/meshnode/{name}": (directory / name).read_bytes() for name in (KEY_FILE, TOKEN_FILE)}
        if variables.get("MESHNODE_APP"):  # copied, because the image's user may be unable to read a mounted folder
            self._files |= {f"/app/{one.path}": one.data or b"" for one in gather(folder)[0]}
        self._ports: dict[str, list[int]] = {}
        self._stack = ExitStack()
        self.project = project
        if not testcontainers_config.ryuk_disabled:
            Ryuk.get_instance()  # it runs in the engine, which may outlive this whole machine
        self._client = DockerClient(**_CLIENT).client
        self._stack.callback(self._client.close)
        network = Network(docker_client_kw=_CLIENT, docker_network_kw={"labels": {LABEL: project.name}})
        self.network = self._stack.enter_context(network)

    def start(self, name: str, seeds: Sequence[str]) -> None:
        if name in self._ports:
            docker("start", self.project.container(name))
            return
        gossip = reserve_ports(self._stack)  # Docker would choose other ports at each restart
        http = gossip + HTTP_PORT - GOSSIP_PORT
        addresses = ",".join(f"{seed}:{GOSSIP_PORT}" for seed in seeds)
        # The `DockerContainer` of Testcontainers 4.10 cannot copy files into a container before it starts.
        container = self._client.containers.create(
            self._image,
            name=self.project.container(name),
            hostname=name,
            detach=True,
            network=self.network.name,
            networking_config={self.network.name: {"Aliases": [name]}},
            ports={GOSSIP_PORT: ("127.0.0.1", gossip), HTTP_PORT: ("127.0.0.1", http)},
            cap_drop=["ALL"],
            labels=create_labels(self._image, {LABEL: self.project.name, f"{LABEL}.node": name}),
            environment={**self._variables, "MESHNODE_NAME": name, "MESHNODE_SEEDS": addresses},
        )
        self._stack.callback(container.remove, force=True, v=True)
        container.put_archive("/", containers.archive_of(self._files, 0o555, owner=0))  # for any user of the image
        container.start()
        self._ports[name] = [gossip, http]

    def wait_ready(self, name: str) -> tuple[str, str]:
        containers.wait_ready(self.project, name, self._has_joined)
        gossip, http = self._ports[name]
        return f"127.0.0.1:{gossip}", f"127.0.0.1:{http}"

    def _has_joined(self, http: str) -> bool:
        with suppress(MeshError):  # unlike /readyz, this needs no leader
            return bool(get_json(LocalNode(http, self._token), "/status"))
        return False

    def kill(self, name: str) -> None:
        with suppress(MeshError):  # it has already exited
            docker("kill", self.project.container(name))
        docker("wait", self.project.container(name))

    def set_connected(self, name: str, *, connected: bool) -> None:
        action = ["connect", "--alias", name] if connected else ["disconnect"]
        docker("network", *action, self.network.name, self.project.container(name))

    def run(self, name: str, arguments: Sequence[str], **options: Any) -> subprocess.CompletedProcess[str]:
        command = ["docker", "exec", self.project.container(name), "meshnode", *arguments]
        return subprocess.run(command, **options)

    def log(self, name: str) -> str:
        return docker("logs", self.project.container(name), include_stderr=True) if name in self._ports else ""

    def close(self) -> None:
        self._stack.close()
