"""The hosts of a `Cluster`, as containers. Testcontainers creates them, and removes them if the tests are killed."""
# ruff: noqa: D102 - `Hosts` documents the methods

from __future__ import annotations

import secrets
import socket
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network

from meshnode.core.host.node_client import get_json
from meshnode.core.host.node_registry import LocalNode
from meshnode.errors import MeshError
from meshnode.shipping.collect_files import gather
from meshnode.testing import containers
from meshnode.testing.containers import GOSSIP_PORT, HTTP_PORT, LABEL, SETTINGS, DockerProject, docker
from meshnode.testing.hosts import KEY_FILE, TOKEN_FILE, Hosts

_CLIENT = {"timeout": 300}  # a busy engine is slow to respond
_PATHS = {"MESHNODE_TOKEN_FILE": f"/etc/meshnode/{TOKEN_FILE}", "MESHNODE_ACCEPT_APPS": "/var/lib/meshnode/apps"}


class ContainerHosts(Hosts):
    """Containers on one network, with their ports on this machine's loopback address."""

    def __init__(self, directory: Path, folder: Path, variables: Mapping[str, str], image: str) -> None:
        containers.check_image(image)
        self._image, self._variables = image, {**SETTINGS, **_PATHS, **variables}
        self._token = (directory / TOKEN_FILE).read_text()
        self._files = {f"/etc/meshnode/{name}": (directory / name).read_bytes() for name in (KEY_FILE, TOKEN_FILE)}
        if variables.get("MESHNODE_APP"):  # copied, because the image's user may be unable to read a mounted folder
            self._files |= {f"/app/{one.path}": one.data or b"" for one in gather(folder)[0]}
        self._ports: dict[str, list[int]] = {}
        self._stack = ExitStack()
        self.project = DockerProject(f"meshnode-{secrets.token_hex(4)}")
        self.network = self._stack.enter_context(Network(docker_client_kw=_CLIENT))

    def start(self, name: str, seeds: Sequence[str]) -> None:
        if name in self._ports:
            docker("start", self.project.container(name))
            return
        container = (
            DockerContainer(self._image, docker_client_kw=_CLIENT)
            .with_name(self.project.container(name))
            .with_network(self.network)
            .with_network_aliases(name)
            .with_kwargs(hostname=name, cap_drop=["ALL"], labels={LABEL: self.project.name, f"{LABEL}.node": name})
            .with_envs(**self._variables)
            .with_envs(MESHNODE_NAME=name, MESHNODE_SEEDS=",".join(f"{seed}:{GOSSIP_PORT}" for seed in seeds))
        )
        # Docker would choose other ports at each restart, and clients would lose their seeds.
        with socket.create_server(("127.0.0.1", 0)) as gossip, socket.create_server(("127.0.0.1", 0)) as http:
            # `with_bind_ports` takes no address, and would publish them on every interface.
            container.ports.update({GOSSIP_PORT: gossip.getsockname(), HTTP_PORT: http.getsockname()})
            ports = [gossip.getsockname()[1], http.getsockname()[1]]
        for path, content in self._files.items():
            container.with_copy_into_container(content, path, 0o555)
        self._stack.callback(container.stop)
        container.start()
        self._ports[name] = ports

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
