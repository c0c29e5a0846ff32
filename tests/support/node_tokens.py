"""Finds the token of a node process by its HTTP address, as the commands of the node's own user do."""

import contextlib
import json
import os
from pathlib import Path

_folders = {}  # an ordered set of the places where nodes may have registered


def remember(environment):
    """Note where the nodes with this environment register."""
    state = Path(environment.get("XDG_STATE_HOME") or Path(environment.get("HOME", ""), ".local/state"), "meshnode")
    _folders[Path(environment.get("MESHNODE_RUNTIME_DIR") or state / "run", "nodes")] = None
    _folders[Path(environment.get("MESHNODE_MESH_DIR") or state / "mesh")] = None


def authorization(address):
    """Return the headers for the node at HOST:PORT in this thread's network namespace; none if it is not a node."""
    port = address.rpartition(":")[2]
    for folder in reversed(list(_folders)):
        for file in folder.glob("*.json"):
            with contextlib.suppress(OSError, ValueError):  # the node has ended
                record = json.loads(file.read_text())
                if "token" in record and str(record["http"]).endswith(f":{port}") and _is_here(record["pid"]):
                    return {"Authorization": f"Bearer {record['token']}"}
    return {}


def _is_here(pid):
    return os.readlink(f"/proc/{pid}/ns/net") == os.readlink("/proc/thread-self/ns/net")
