"""The nodes this user runs on this machine, so that the command line finds them and their tokens.

One JSON file per node, readable by its owner only, in the user's runtime directory:

    $MESHNODE_RUNTIME_DIR, else $XDG_RUNTIME_DIR/meshnode, else ~/.cache/meshnode/run

It holds what `--ready-file` holds, the token for state-changing requests, the key to the mesh's models, and when the
process started: a process id alone may belong to somebody else by now. Files whose process is gone are removed by
whoever comes across them.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import stat
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.user_directories import home
from meshnode.core.text.text_files import read_text
from meshnode.errors import ConfigError, MeshError

MIN_TOKEN = 20
NO_NODE = "no node is running here; start one: meshnode start"


class LocalNode(NamedTuple):
    """Where to reach a node. `http` is "host:port"; `token` None: only reading will work.

    model_key: what its door to the mesh's models wants; None: not known here.
    """

    http: str
    token: str | None = None
    name: str | None = None
    node_id: str | None = None
    pid: int | None = None
    gossip: str | None = None
    mesh_id: str | None = None
    model_key: str | None = None


@contextlib.contextmanager
def registered(ready: Mapping[str, Any], token: str, model_key: str | None = None) -> Iterator[Path]:
    """Be found by the command line while the block lasts. `ready` is what `--ready-file` holds."""
    path = _nodes_dir() / f"{ready['node_id']}.json"
    secret = {"token": token, "model_key": model_key}
    write_private(path, {**ready, **secret, "started": process_start(int(ready["pid"]))})
    try:
        yield path
    finally:
        path.unlink(missing_ok=True)


def running() -> list[LocalNode]:
    """The nodes that run now, sorted by name; cleans up after those that were killed."""
    found = []
    for path in sorted(_nodes_dir().glob("*.json")):
        record = read_private(path)
        if record is None or not {"pid", "started"} <= record.keys():
            continue
        if not is_running(record.get("pid"), record.get("started")):
            path.unlink(missing_ok=True)
        elif record.get("http"):
            names = ("token", "name", "node_id", "pid", "gossip", "mesh_id", "model_key")
            told = {field: record.get(field) for field in names}
            found.append(LocalNode(record["http"], **told))
    return sorted(found, key=lambda node: (node.name or "", node.http))


def find(wanted: str | None) -> LocalNode:
    """The node that `--node` means: a name, an id or HOST:HTTPPORT; None: the only one that runs here.

    The token of a node elsewhere comes from the file that MESHNODE_TOKEN_FILE names, its model key from that of
    MESHNODE_MODEL_KEY_FILE. Raises MeshError if none or several fit.
    """
    nodes = running()
    if wanted is None:
        fitting = nodes
    elif ":" in wanted:
        return next((node for node in nodes if _same_address(node.http, wanted)), None) or _remote(wanted)
    else:
        fitting = [node for node in nodes if wanted in (node.name, node.node_id)]
    if len(fitting) == 1:
        return fitting[0]
    listed = ", ".join(f"{node.name} ({node.http})" for node in fitting or nodes)
    if fitting:
        raise MeshError(f"{len(fitting)} nodes fit: {listed}; pick one with --node NAME or --node HOST:HTTPPORT")
    if not nodes:
        raise MeshError(NO_NODE if wanted is None else f"no node named {wanted!r}: {NO_NODE}")
    raise MeshError(f"no node named {wanted!r} is running here; there is: {listed}")


def find_any(wanted: str | None) -> LocalNode:
    """The node to ask for what is the whole mesh's: any that runs here, if all belong to one mesh; else as `find`."""
    nodes = running() if wanted is None else []
    meshes = {node.mesh_id for node in nodes}
    return nodes[0] if len(meshes) == 1 and None not in meshes else find(wanted)


def runtime_dir() -> Path:
    """The user's runtime directory, made if it is missing. Raises ConfigError if others could read it."""
    given = os.environ.get("MESHNODE_RUNTIME_DIR")
    xdg = os.environ.get("XDG_RUNTIME_DIR")
    if given:
        path = Path(given)
    elif xdg and os.access(xdg, os.W_OK):
        path = Path(xdg) / "meshnode"
    else:
        path = cache_dir() / "run"
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = path.stat()
        if found.st_uid == os.getuid() and stat.S_IMODE(found.st_mode) & 0o077:
            path.chmod(0o700)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}; name another place in MESHNODE_RUNTIME_DIR") from None
    if found.st_uid != os.getuid():
        raise ConfigError(f"{path} belongs to another user; name a directory of your own in MESHNODE_RUNTIME_DIR")
    return path


def cache_dir() -> Path:
    """Where logs of detached nodes go; may not exist yet. Raises ConfigError."""
    return Path(os.environ.get("XDG_CACHE_HOME") or home() / ".cache") / "meshnode"


def write_private(path: Path, value: Mapping[str, Any]) -> None:
    """Write a JSON file, readable by the owner only, whole: aside and renamed."""
    write_atomic(path, f"{json.dumps(value)}\n".encode(), durable=False)


def read_private(path: Path) -> dict[str, Any] | None:
    """What `write_private` wrote; None if it is gone, damaged, or not ours."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
        with os.fdopen(descriptor) as file:
            if os.fstat(file.fileno()).st_uid != os.getuid():
                return None
            value = json.load(file)
    except (OSError, ValueError, RecursionError):
        return None
    return value if isinstance(value, dict) else None


def process_start(pid: int) -> str | None:
    """When a process started, in whatever unit the system tells it; None if there is no such process."""
    try:
        # After the name in parentheses, which may itself hold spaces and parentheses: state is field 3, starttime 22.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError:
        return None if Path("/proc/self/stat").exists() else _process_start_by_ps(pid)
    except OSError:
        return None
    return None if fields[0] in ("Z", "X") else fields[19]


def is_running(pid: object, started: object) -> bool:
    """Whether the very process that started then still runs."""
    return isinstance(pid, int) and pid > 0 and started is not None and process_start(pid) == started


def _process_start_by_ps(pid: int) -> str | None:
    answer = subprocess.run(["/bin/ps", "-o", "lstart=", "-p", str(pid)], capture_output=True, text=True, check=False)
    return answer.stdout.strip() or None


def _nodes_dir() -> Path:
    path = runtime_dir() / "nodes"
    path.mkdir(mode=0o700, exist_ok=True)
    return path


def _same_address(one: str, other: str) -> bool:
    def normal(address: str) -> str:
        return address.replace("localhost:", "127.0.0.1:", 1)

    return normal(one) == normal(other)


def _remote(address: str) -> LocalNode:
    try:
        parts = urlsplit(f"//{address}")
        right = bool(parts.hostname and parts.port and parts.netloc == address)
    except ValueError:
        right = False
    if not right:
        raise ConfigError(f"--node {address}: write a name or HOST:HTTPPORT, for example 127.0.0.1:7705")
    return LocalNode(address, _told("MESHNODE_TOKEN_FILE"), model_key=_told("MESHNODE_MODEL_KEY_FILE"))


def _told(variable: str) -> str | None:
    file = os.environ.get(variable)
    return read_token(Path(file), variable) if file else None


def read_token(path: Path, called: str) -> str:
    """The token in a file, without the line end; `called` says where the file was named. Raises ConfigError."""
    token = read_text(path, called=called).strip()
    if not token:
        raise ConfigError(f"{called} {path} is empty; put the node's token into it")
    return token


def node_token(path: Path | None, called: str = "token file") -> str:
    """The token a node demands: of its token file, else a new one. Raises ConfigError for one that could be guessed."""
    if path is None:
        return secrets.token_urlsafe(32)
    token = read_token(path, called)
    if len(token) < MIN_TOKEN or not token.isascii() or not token.isprintable() or " " in token:
        raise ConfigError(
            f"{called} {path}: a token has at least {MIN_TOKEN} letters, digits and signs, and no space; make one: "
            'python3 -c "import secrets; print(secrets.token_urlsafe(32))"'
        )
    return token
