"""Runs a local cluster as containers on one Docker network, using the `docker` command.

Docker holds all the state: each resource carries the project's label, and `down` acts on exactly those. It sets the
containers aside under other names, and `up` creates new ones on their volumes.

A mesh beyond loopback needs a key, so `up` generates one and copies it into each container, readable only by the node.
The key is never left in an image, the environment or a host file.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import json
import re
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from meshnode.cluster.security.keyfile import KeyFile, format_keys, make_key
from meshnode.core.host.node_client import request
from meshnode.core.host.node_registry import LocalNode
from meshnode.core.host.runtime_directory import runtime_dir
from meshnode.errors import MeshError

LABEL = "meshnode.cluster"
READY_TIMEOUT_S = 90.0
STOP_TIMEOUT_S = 15
BUILD = "docker build -t {image} -f docker/Dockerfile ."
GOSSIP_PORT, HTTP_PORT = 7700, 7705
_KEY_DIRECTORY, _KEY_NAME = "/etc/meshnode", "mesh.key"  # as docker/Dockerfile lays them out
SETTINGS = {
    "MESHNODE_KEY_FILE": f"{_KEY_DIRECTORY}/{_KEY_NAME}",
    "MESHNODE_HTTP_BIND": "0.0.0.0",  # published on this machine's loopback address only
}
_USER = 10001
_ASIDE = "-down"  # ends the name of a container that only holds data
_FORCED = 137  # the exit code of SIGKILL


@dataclass(frozen=True)
class DockerProject:
    """The names of one cluster's containers, network and label."""

    name: str

    @property
    def network(self) -> str:
        """The name of the Docker network."""
        return self.name

    @property
    def label(self) -> str:
        """The label on all of the project's resources."""
        return f"{LABEL}={self.name}"

    @property
    def flags(self) -> str:
        """The command-line flags that select this project."""
        return "" if self.name == "meshnode" else f" --project {self.name}"

    def container(self, node: str) -> str:
        """The container of a node; also its DNS name on the network."""
        return f"{self.name}-{node}"


def up(
    project: DockerProject, count: int, *, image: str, app: str | None, workers: int | None, port: int
) -> tuple[list[dict[str, Any]], int]:
    """Start or restart containers until `count` are running. Returns the nodes and the number started.

    The first node's dashboard is published at `port` + 5; other nodes, and port 0, use free ports. Raises MeshError if
    Docker or the image is missing, a name or port is in use, or a node fails to start.
    """
    with _locked():
        check_image(image)
        before = {node["name"]: node for node in status(project)}
        aside = {node["name"]: node for node in _containers(project) if node["container"].endswith(_ASIDE)}
        if not before:  # with fewer nodes than it had, it might lack a quorum
            count = max(count, len(aside))
        running = {name for name, node in before.items() if node["state"] == "running"}
        stopped = [name for name in before if name not in running]
        fresh = [name for number in range(1, count + 1) if (name := f"node-{number}") not in before]
        started = (stopped + fresh)[: max(0, count - len(running))]
        _open_network(project)
        key = _key_of([*before.values(), *aside.values()])
        seed = next((project.container(name) for name in before), None)
        for name in started:
            if name in before:
                docker("start", project.container(name))
            else:
                environment = {
                    "MESHNODE_NAME": name,
                    "MESHNODE_SEEDS": f"{seed}:{GOSSIP_PORT}" if seed else None,
                    "MESHNODE_APP": app,
                    "MESHNODE_WORKERS": workers,
                    "MESHNODE_JOIN_TIMEOUT_S": int(READY_TIMEOUT_S),  # the seed is starting at the same time
                }
                published = port + 5 if port and seed is None else 0
                _run(project, name, image, environment, key, published=published, resumes=name in aside)
            seed = seed or project.container(name)
        for name in started:
            wait_ready(project, name, _is_ready)
        return status(project), len(started)


def down(project: DockerProject, *, delete: bool) -> tuple[list[str], list[str]]:
    """Stop the nodes, and delete their data if asked. Returns the names of the stopped and of the killed ones."""
    with _locked():
        nodes = status(project)
        running = [node for node in nodes if node["state"] == "running"]
        if running:
            docker("stop", "--time", str(STOP_TIMEOUT_S), *(node["container"] for node in running))
        exit_codes = {node["container"]: _inspect(node["container"])[0]["State"]["ExitCode"] for node in running}
        if delete:
            for node in _containers(project):
                docker("rm", "--force", "--volumes", node["container"])
        else:
            for node in nodes:
                docker("rename", node["container"], node["container"] + _ASIDE)
        for network in docker("network", "ls", "--quiet", "--filter", f"label={project.label}").split():
            docker("network", "rm", network)
    names = [node["name"] for node in running]
    return names, [node["name"] for node in running if exit_codes[node["container"]] == _FORCED]


def status(project: DockerProject) -> list[dict[str, Any]]:
    """The nodes of a project, in the order of their numbers."""
    return [node for node in _containers(project) if not node["container"].endswith(_ASIDE)]


def has_data(project: DockerProject) -> bool:
    """Return whether the project has containers, and so volumes."""
    return bool(_containers(project))


def _containers(project: DockerProject) -> list[dict[str, Any]]:
    ids = docker("ps", "--all", "--quiet", "--no-trunc", "--filter", f"label={project.label}").split()
    if not ids:
        return []
    nodes = [_node_summary(found) for found in _inspect(*ids)]
    return sorted(nodes, key=lambda node: [int(part) if part.isdecimal() else 0 for part in node["name"].split("-")])


def _node_summary(found: dict[str, Any]) -> dict[str, Any]:
    container = found["Name"].lstrip("/")
    state = found["State"]
    published = (found["NetworkSettings"]["Ports"] or {}).get(f"{HTTP_PORT}/tcp") or []
    return {
        "name": found["Config"]["Labels"][f"{LABEL}.node"],
        "state": "running" if state["Running"] else "dead",
        "health": (state.get("Health") or {}).get("Status", "-") if state["Running"] else f"exit {state['ExitCode']}",
        "container": container,
        "gossip": f"{container}:{GOSSIP_PORT}",
        "http": f"{published[0]['HostIp']}:{published[0]['HostPort']}" if published else None,
    }


def _run(
    project: DockerProject,
    name: str,
    image: str,
    environment: dict[str, Any],
    key: bytes,
    *,
    published: int,
    resumes: bool,
) -> None:
    container = project.container(name)
    settings = {setting: value for setting, value in environment.items() if value is not None} | SETTINGS
    arguments = [
        *("--name", container, "--hostname", name, "--network", project.network),
        *("--label", project.label, "--label", f"{LABEL}.node={name}"),
        *("--publish", f"127.0.0.1:{published or ''}:{HTTP_PORT}"),
        *("--cap-drop", "ALL", "--security-opt", "no-new-privileges"),
        *(part for setting, value in settings.items() for part in ("--env", f"{setting}={value}")),
        *(("--volume", f"{Path.cwd()}:/app:ro") if settings.get("MESHNODE_APP") else ()),
        *(("--volumes-from", container + _ASIDE) if resumes else ()),
    ]
    docker("create", *arguments, image)
    try:
        docker("cp", "-", f"{container}:{_KEY_DIRECTORY}", given=archive_of({_KEY_NAME: key}, 0o400, owner=_USER))
        docker("start", container)
    except BaseException:
        # A container that never ran has no logs worth keeping.
        with contextlib.suppress(MeshError):
            docker("rm", "--force", *([] if resumes else ["--volumes"]), container)
        raise
    if resumes:
        docker("rm", container + _ASIDE)


def wait_ready(project: DockerProject, name: str, is_ready: Callable[[str], bool]) -> None:
    """Wait until `is_ready` holds for a node's HTTP address. Raises MeshError with its error."""
    container = project.container(name)
    deadline = time.monotonic() + READY_TIMEOUT_S
    while True:
        node = _node_summary(_inspect(container)[0])
        if node["state"] == "running" and node["http"] and is_ready(node["http"]):
            return
        if node["state"] != "running" or time.monotonic() > deadline:
            output = docker("logs", "--tail", "20", container, include_stderr=True).strip().splitlines() or ["nothing"]
            reason = next((line for line in reversed(output) if line.startswith("error: ")), output[-1])
            raise MeshError(f"{name} did not start: {reason.removeprefix('error: ')} (see: docker logs {container})")
        time.sleep(0.1)


def _is_ready(address: str) -> bool:
    try:
        with request(LocalNode(address), "GET", "/readyz", timeout_s=2) as response:
            return response.status == 200
    except MeshError:
        return False


def _open_network(project: DockerProject) -> None:
    found = docker("network", "ls", "--filter", f"name=^{project.network}$", "--format", f'{{{{.Label "{LABEL}"}}}}')
    if not found:
        docker("network", "create", "--label", project.label, project.network)
    elif found.strip() != project.name:
        raise MeshError(f"the name {project.network} is in use by another network; choose one with --project NAME")


def _key_of(nodes: Any) -> bytes:
    """Return the existing cluster's mesh key, or generate one."""
    for node in nodes:
        packed = _docker_bytes("cp", f"{node['container']}:{_KEY_DIRECTORY}/{_KEY_NAME}", "-")
        with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
            member = archive.extractfile(_KEY_NAME)
            assert member is not None, "the archive member must be a regular file"
            return member.read()
    return format_keys(KeyFile((make_key(),)))


def archive_of(files: Mapping[str, bytes], mode: int, *, owner: int) -> bytes:
    """Return a tar archive of files by path. owner: their user and group id."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for path, content in files.items():
            entry = tarfile.TarInfo(path.lstrip("/"))
            entry.size, entry.mode, entry.uid, entry.gid = len(content), mode, owner, owner
            archive.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def check_image(image: str) -> None:
    """Raise MeshError if Docker or the image is missing."""
    try:
        docker("image", "inspect", "--format", "{{.Id}}", image)
    except MeshError as error:
        if "no such image" not in str(error).lower():
            raise
        raise MeshError(
            f"the image {image} was not found; build it from meshnode's checkout: {BUILD.format(image=image)}"
        ) from None


def _inspect(*containers: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(docker("inspect", "--type", "container", *containers))
    return found


def docker(*arguments: str, given: bytes | None = None, include_stderr: bool = False) -> str:
    """Run a Docker command and return its output. Raises MeshError."""
    return _docker_bytes(*arguments, given=given, include_stderr=include_stderr).decode(errors="replace")


def _docker_bytes(*arguments: str, given: bytes | None = None, include_stderr: bool = False) -> bytes:
    try:
        done = subprocess.run(["docker", *arguments], input=given or b"", capture_output=True, check=False)  # noqa: S607 - found on PATH
    except FileNotFoundError:
        raise MeshError("the docker command was not found; install Docker, or leave --docker out") from None
    if done.returncode:
        raise MeshError(_explain_error(done.stderr.decode(errors="replace")))
    return done.stdout + (done.stderr if include_stderr else b"")


def _explain_error(output: str) -> str:
    """Turn Docker's error output into a one-line message with advice."""
    if "Cannot connect to the Docker daemon" in output or ("permission denied" in output and "docker.sock" in output):
        return f"Docker is unreachable ({_first_line(output)}); start it, for example: sudo systemctl start docker"
    if taken := re.search(r'container name "/?([^"]+)" is already in use', output):
        return (
            f"the name {taken[1]} is in use by another container; remove that (docker rm -f {taken[1]}), "
            "or choose another with --project NAME"
        )
    if "port is already allocated" in output or "address already in use" in output:
        taken = re.search(r"(\d+\.\d+\.\d+\.\d+):(\d+)", output)
        return f"port {taken[2] if taken else ''} of this machine is in use; choose another --port, or 0 for a free one"
    return f"docker: {_first_line(output)}"


def _first_line(output: str) -> str:
    lines = [line for line in output.strip().splitlines() if line.strip()]
    return re.sub(r"^(Error response from daemon|error during connect|Error): ", "", lines[0] if lines else "it failed")


@contextlib.contextmanager
def _locked() -> Iterator[None]:
    """Hold the lock that serializes `up` and `down`."""
    with open(runtime_dir() / "cluster.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
