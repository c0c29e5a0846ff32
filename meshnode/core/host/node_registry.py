"""The registry of this user's local nodes, where the command line finds their addresses and tokens.

Each node has an owner-only JSON file in the `runtime_directory`.

It contains the `--ready-file` record, the token, the gateway's API key, the host, and the process start time, which
guards against PID reuse. Readers remove the files of their own host's dead processes. The node of `meshnode up` has its
file in the saved mesh.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.build import installed_build
from meshnode.core.host.process_records import is_from_this_host, lock_holder, may_be_local, origin
from meshnode.core.host.runtime_directory import runtime_dir, runtime_paths
from meshnode.core.host.saved_mesh import (
    DIRECTORY_VARIABLE,
    MESH_FILE,
    PROCESS_FILE,
    REGISTRATION_FILE,
    load_saved_mesh,
    mesh_directory,
)
from meshnode.core.text.suggestions import did_you_mean
from meshnode.core.text.text_files import read_text
from meshnode.errors import ConfigError, MeshError
from meshnode.recovery import Reason

MIN_TOKEN = 20
MAX_TOKEN = 16_384  # it must fit into the request headers
SHARED_KEY_OFF = "off"
CA_VARIABLE = "MESHNODE_TLS_CA_FILE"
NO_NODE = "no node is running here; run `meshnode up`, `meshnode join TOKEN` or `meshnode cluster up`"

CLUSTER_STOPPED = (
    "the local cluster is not running; `meshnode cluster up` starts it, and `meshnode cluster down --delete` removes it"
)


class LocalNode(NamedTuple):
    """A node's address and credentials. `http` is "host:port". Without `token`, only open reads work.

    model_key: the API key of its model gateway, or None if unknown.
    tls_fingerprint: the SHA-256 hash of a local node's TLS certificate.
    build: a local node's `installed_build` when it started. None for a node of an earlier release.
    seeds: those with which a local node first entered its mesh.
    """

    http: str
    token: str | None = None
    name: str | None = None
    node_id: str | None = None
    pid: int | None = None
    gossip: str | None = None
    mesh_id: str | None = None
    model_key: str | None = None
    tls: bool = False
    tls_fingerprint: str | None = None
    build: str | None = None
    variables_url: str | None = None
    seeds: tuple[str, ...] = ()

    @property
    def url(self) -> str:
        """The base URL, without a trailing slash."""
        return f"{'https' if self.tls else 'http'}://{self.http}"


@contextlib.contextmanager
def registered(
    ready: Mapping[str, Any],
    token: str,
    model_key: str | None = None,
    model_key_file: Path | None = None,
    *,
    path: Path | None = None,
) -> Iterator[Path]:
    """Register a node for the duration of the block. `ready` is the `--ready-file` record."""
    path = path or _nodes_dir() / f"{ready['node_id']}.json"
    secret = {"token": token, "model_key": model_key, "model_key_file": model_key_file and str(model_key_file)}
    write_private(path, {**ready, **secret, "build": installed_build(), **process_record(int(ready["pid"]))})
    try:
        yield path
    finally:
        path.unlink(missing_ok=True)


def running() -> list[LocalNode]:
    """Return the running nodes sorted by name, removing stale entries."""
    found = []
    entries = _entries()
    for path in [*entries, *_saved_mesh_entry()]:
        record = read_private(path)
        if record is None or not {"pid", "started"} <= record.keys():
            continue
        if not is_running_here(record):
            if path in entries and is_from_this_host(record):  # other hosts may share the home directory
                with contextlib.suppress(OSError):  # the directory may be read-only
                    path.unlink()
        elif record.get("http"):
            names = ("token", "name", "node_id", "pid", "gossip", "mesh_id", "model_key", "tls_fingerprint", "build")
            values = {field: record.get(field) for field in (*names, "variables_url")}
            if record.get("model_key_file"):  # the key may have been rotated since the node started
                with contextlib.suppress(ConfigError):
                    values["model_key"] = read_shared_key(Path(record["model_key_file"]))
            seeds = tuple(record.get("seeds", ()))
            found.append(LocalNode(record["http"], tls=bool(values["tls_fingerprint"]), seeds=seeds, **values))
    return sorted(found, key=lambda node: (node.name or "", node.http))


def find(wanted: str | None, mesh_id: str | None = None) -> LocalNode:
    """Resolve `--node`: a name, an id, HOST:HTTPPORT or a URL. None selects the only local node.

    If nodes of several meshes run here, None considers only `my_nodes(mesh_id)`.

    Credentials for a remote node come from MESHNODE_TOKEN_FILE and MESHNODE_MODEL_KEY_FILE. Raises MeshError unless
    exactly one node matches.
    """
    nodes = my_nodes(mesh_id) if wanted is None else running()
    if wanted is None:
        matches = nodes
    elif ":" in wanted:
        return _at_address(wanted, nodes)
    else:
        matches = [node for node in nodes if wanted in (node.name, node.node_id)]
    if len(matches) == 1:
        return matches[0]
    listed = ", ".join(f"{node.name} ({node.http})" for node in matches or nodes)
    if matches:
        raise MeshError(f"{len(matches)} nodes match: {listed}; pick one with --node NAME or --node HOST:HTTPPORT")
    if not nodes:
        why = running_elsewhere() or (CLUSTER_STOPPED if has_cluster() else NO_NODE)
        if hosts := _other_hosts():
            why += f"; nodes were also started on {', '.join(hosts)}, which only commands there can use"
        raise MeshError(why if wanted is None else f"no node named {wanted!r}: {why}", reason=Reason.NO_LOCAL_NODE)
    if wanted in cluster_node_names():
        raise MeshError(f"{wanted} is not running; `meshnode cluster up` starts it again")
    suggestion = did_you_mean(str(wanted), filter(None, (node.name for node in nodes)), end=" ")
    raise MeshError(f"no node named {wanted!r} is running here; {suggestion}running nodes: {listed}")


def running_elsewhere() -> str | None:
    """Return an error message if the saved mesh's node runs on another host or in another container.

    Only its lock shows that, since the record may be left from a crash, or from this host under an earlier name.
    """
    for directory in (entry.parent for entry in _saved_mesh_entry()):
        record = read_private(directory / PROCESS_FILE)
        if not record or is_running_here(record) or (record.get("where") and may_be_local(record)):
            continue
        if lock_holder(directory / "lock"):
            host = record.get("host")
            place = f"on {host}" if host and host != origin()["host"] else "on another host or in another container"
            return (
                f"the node of {directory} is running {place} (process {record.get('pid')}); run this command there, "
                f"or give this host a node of its own by setting {DIRECTORY_VARIABLE} to another directory"
            )
    return None


def _other_hosts() -> list[str]:
    records = filter(None, map(read_private, _entries()))
    return sorted({str(one["host"]) for one in records if "host" in one} - {origin()["host"]})


def find_any(wanted: str | None, mesh_id: str | None = None) -> LocalNode:
    """Pick a node for a mesh-wide request: any local node if all are in one mesh, otherwise as in `find`."""
    nodes = my_nodes(mesh_id) if wanted is None else []
    return nodes[0] if are_one_mesh(nodes) else find(wanted, mesh_id)


def my_nodes(mesh_id: str | None = None) -> list[LocalNode]:
    """Return the local nodes of a mesh. By default, those of the saved mesh if any runs, and otherwise all."""
    nodes = running()
    if mesh_id is not None:
        return [node for node in nodes if node.mesh_id == mesh_id]
    saved = load_saved_mesh() if len(nodes) > 1 else None
    return [node for node in nodes if saved is not None and node.mesh_id == saved.mesh_id] or nodes


def are_one_mesh(nodes: list[LocalNode]) -> bool:
    """Return whether there are nodes, and all are known to be in the same mesh."""
    meshes = {node.mesh_id for node in nodes}
    return len(meshes) == 1 and None not in meshes


def cluster_file() -> Path:
    """Return the path of the local cluster's record. Earlier releases may have left several; a running one wins."""

    def rank(path: Path) -> tuple[bool, bool]:
        record = read_private(path) or {}
        return any(map(is_running_here, record.get("nodes", ()))), _has_cluster(record)

    return max(map(cluster_file_in, runtime_paths()), key=rank)


def cluster_file_in(directory: Path) -> Path:
    """Return the record's path in a runtime directory. If another host has taken the usual one, this has its own."""
    usual = directory / "cluster.json"
    own = usual.parent / f"cluster-on-{origin()['host']}" / usual.name
    nodes = (read_private(usual) or {}).get("nodes", ())
    is_taken = any("host" in node and not is_from_this_host(node) for node in nodes)
    return own if is_taken or _has_cluster(read_private(own) or {}) else usual


def cluster_record() -> dict[str, Any]:
    """Return what `meshnode cluster up` has recorded, which may be nothing. It creates no directory."""
    return read_private(cluster_file()) or {}


def cluster_node_names() -> list[str]:
    """Return the names of the local cluster's nodes, including dead ones."""
    return [node["name"] for node in cluster_record().get("nodes", ())]


def has_cluster() -> bool:
    """Return whether a local cluster exists, even if it is down or its nodes have died."""
    return _has_cluster(cluster_record())


def _has_cluster(record: Mapping[str, Any]) -> bool:
    return bool(record.get("nodes") or stored_cluster_nodes(record.get("kept") or record.get("scratch")))


def stored_cluster_nodes(directory: str | None) -> list[Path]:
    """Return the data directories in a local cluster's directory whose nodes have been in its mesh."""
    if directory is None:
        return []
    return sorted(file.parent for file in Path(directory).glob(f"node-*/{MESH_FILE}"))


def write_private(path: Path, value: Mapping[str, Any]) -> None:
    """Atomically write an owner-only JSON file."""
    write_atomic(path, f"{json.dumps(value)}\n".encode(), durable=False)


def read_private(path: Path) -> dict[str, Any] | None:
    """Read a file from `write_private`. Returns None if it is missing, corrupt or owned by another user."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
        with os.fdopen(descriptor) as file:
            if os.fstat(file.fileno()).st_uid != os.getuid():
                return None
            value = json.load(file)
    except OSError, ValueError, RecursionError:
        return None
    return value if isinstance(value, dict) else None


def process_start(pid: int) -> str | None:
    """Return a process's start time in a system-specific format, or None if there is no such process."""
    try:
        # After the name in parentheses, which may itself hold spaces and parentheses: state is field 3, starttime 22.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError:
        return None if Path("/proc/self/stat").exists() else _process_start_by_ps(pid)
    except OSError:
        return None
    return None if fields[0] in ("Z", "X") else fields[19]


def is_running(pid: object, started: object) -> bool:
    """Return whether the process with this id and start time is still running."""
    return isinstance(pid, int) and pid > 0 and started is not None and process_start(pid) == started


def process_record(pid: int) -> dict[str, Any]:
    """Return the fields that identify a process of this host; see `process_records`."""
    return {"pid": pid, "started": process_start(pid), **origin()}


def is_running_here(record: Mapping[str, Any]) -> bool:
    """Return whether the process of a `process_record` is running, and can be signaled from here."""
    return may_be_local(record) and is_running(record.get("pid"), record.get("started"))


def _process_start_by_ps(pid: int) -> str | None:
    """Return the start time where there is no /proc. psutil's is not stable: it shifts when the clock is stepped."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError, OverflowError:
        return None
    except PermissionError:
        pass
    command = ["/bin/ps", "-o", "state=", "-o", "lstart=", "-p", str(pid)]
    try:
        # Fix the locale and time zone, so that every shell reads the same text.
        listed = subprocess.run(command, capture_output=True, text=True, check=False, env={"LC_ALL": "C", "TZ": "UTC"})
    except OSError:
        return "unknown"
    state, _, started = listed.stdout.strip().partition(" ")
    return None if state.startswith("Z") else started.strip() or "unknown"


def _entries() -> list[Path]:
    folders = dict.fromkeys([_nodes_dir(), *(path / "nodes" for path in runtime_paths())])
    return [entry for folder in folders if os.access(folder, os.R_OK) for entry in sorted(folder.glob("*.json"))]


def _nodes_dir() -> Path:
    path = runtime_dir() / "nodes"
    path.mkdir(mode=0o700, exist_ok=True)
    return path


def _saved_mesh_entry() -> list[Path]:
    try:
        return [mesh_directory() / REGISTRATION_FILE]
    except ConfigError:  # this user has no home directory
        return []


def _same_address(one: str, other: str) -> bool:
    def normal(address: str) -> str:
        return address.replace("localhost:", "127.0.0.1:", 1)

    return normal(one) == normal(other)


def _at_address(wanted: str, nodes: list[LocalNode]) -> LocalNode:
    scheme, address = _split_url(wanted)
    for node in nodes:
        if _same_address(node.http, address):
            # A URL means what it does in a browser: its scheme applies, and the certificate needs a trusted issuer.
            return node._replace(tls=scheme == "https", tls_fingerprint=None) if scheme else node
    model_key = model_key_from_environment()
    token = _token_from_environment("MESHNODE_TOKEN_FILE") or model_key  # a personal key may have read access
    return LocalNode(address, token, model_key=model_key, tls=scheme == "https")


def _split_url(wanted: str) -> tuple[str, str]:
    """Return the scheme, which may be empty, and "host:port". Raises ConfigError."""
    scheme, _, address = wanted.removesuffix("/").rpartition("://")
    scheme, default_ports = scheme.lower(), {"": None, "http": 80, "https": 443}
    with contextlib.suppress(ValueError):
        parts = urlsplit(f"//{address}")
        if scheme in default_ports and parts.hostname and parts.netloc == address and "@" not in address:
            if parts.port:
                return scheme, address
            if scheme and parts.port is None:
                return scheme, f"{address.removesuffix(':')}:{default_ports[scheme]}"
    raise ConfigError(
        f"--node {wanted}: write a name or HOST:HTTPPORT, for example 127.0.0.1:7705, or https://HOST:PORT"
    )


def model_key_from_environment() -> str | None:
    """Return the API key in MESHNODE_MODEL_KEY_FILE, if any. Raises ConfigError."""
    key = _token_from_environment("MESHNODE_MODEL_KEY_FILE")
    return None if key == SHARED_KEY_OFF else key


def _token_from_environment(variable: str) -> str | None:
    file = os.environ.get(variable)
    return read_token(Path(file), variable) if file else None


def read_token(path: Path, label: str) -> str:
    """Read a token from a file. `label` names the file in messages. Raises ConfigError."""
    token = read_text(path, called=label).strip()
    if not token:
        raise ConfigError(f"{label} {path} is empty; put the node's token into it")
    return token


def node_token(path: Path | None, label: str = "token file") -> str:
    """Read the node's token from its file, or generate one. Raises ConfigError for a weak token."""
    if path is None:
        return secrets.token_urlsafe(32)
    return _checked_token(read_token(path, label), path, label)


def read_shared_key(path: Path) -> str | None:
    """Read the gateway's shared key; None if it is switched off. Raises ConfigError for a weak key."""
    key = read_token(path, "model key file")
    return None if key == SHARED_KEY_OFF else _checked_token(key, path, "model key file")


def _checked_token(token: str, path: Path, label: str) -> str:
    if len(token) > MAX_TOKEN:
        raise ConfigError(f"{label} {path}: a token has at most {MAX_TOKEN} characters; use a shorter one")
    if len(token) < MIN_TOKEN or not token.isascii() or not token.isprintable() or " " in token:
        raise ConfigError(
            f"{label} {path}: a token has at least {MIN_TOKEN} printable ASCII characters and no "
            'spaces; generate one: python3 -c "import secrets; print(secrets.token_urlsafe(32))"'
        )
    return token
