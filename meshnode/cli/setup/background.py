"""Runs the saved mesh's node. It is always `meshnode up --foreground`, as a detached process or under a service."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import sys
from typing import TYPE_CHECKING

from meshnode.cli.common.output import print_status
from meshnode.cli.node.detached_process import spawn, wait_until
from meshnode.cli.setup import node_log
from meshnode.core.host.node_registry import LocalNode, is_running, process_start, read_private, running, write_private
from meshnode.core.host.saved_mesh import DIRECTORY_VARIABLE, REGISTRATION_FILE, SavedMesh
from meshnode.errors import MeshError, MeshTimeout

if TYPE_CHECKING:
    from meshnode.cli.setup.service import Service
    from meshnode.core.config.node import Config

#: With -P, files in the working directory cannot shadow installed packages.
NODE_COMMAND = (sys.executable, "-P", "-m", "meshnode", "up", "--foreground")
#: How long a node may take to start or stop, beyond its join or drain timeout.
GRACE_S = 120.0
_PROCESS_FILE = "process.json"
_NOTICE_AFTER_S = 3.0


def run_in_foreground(saved: SavedMesh, config: Config) -> None:
    """Run the node in this process until it is stopped."""
    from meshnode.core.runtime.garbage_collection import infrequent_collections
    from meshnode.core.runtime.zombie_reaper import fork_if_init

    fork_if_init()
    with infrequent_collections():
        from meshnode.cli.node.serve import serve
        from meshnode.state.wal import DirectoryLock

    lock = DirectoryLock(saved.directory)
    try:
        write_private(saved.directory / _PROCESS_FILE, {"pid": os.getpid(), "started": process_start(os.getpid())})
        serve(config, "auto", registration=saved.directory / REGISTRATION_FILE)
    finally:
        lock.release()


def node_pid(saved: SavedMesh) -> int | None:
    """Return the process id of the node, also while it starts or drains. None if it is stopped."""
    record = read_private(saved.directory / _PROCESS_FILE) or {}
    return int(record["pid"]) if is_running(record.get("pid"), record.get("started")) else None


def serving_node(saved: SavedMesh) -> LocalNode | None:
    """Return the node, if it has started."""
    pid = node_pid(saved)
    return next((node for node in running() if node.pid == pid), None)


def start_node(saved: SavedMesh, config: Config, service: Service | None) -> LocalNode:
    """Start the node, under the service if there is one, and wait until it serves. Raises MeshError with its error."""
    offset, process = node_log.prepare(saved.log_file), None
    if service is not None:
        service.install(NODE_COMMAND, config)
    else:
        process = spawn(NODE_COMMAND, saved.log_file, {**os.environ, DIRECTORY_VARIABLE: str(saved.directory)})

    def has_failed() -> bool:
        has_exited = process is not None and process.poll() is not None
        return has_exited or node_log.fatal_error(saved.log_file, offset) is not None

    if not wait_until(lambda: serving_node(saved) or has_failed(), config.join_timeout_s + GRACE_S):
        raise MeshTimeout("the node has not started yet; see `meshnode logs`, or stop it with `meshnode down`")
    if (node := serving_node(saved)) is None:
        if service is not None:
            service.uninstall()  # or it would be restarted for ever
        error = node_log.fatal_error(saved.log_file, offset)
        raise MeshError(f"the node did not start: {error or 'see `meshnode logs`'}")
    return node


def stop_node(saved: SavedMesh, service: Service | None) -> bool:
    """Stop the node and remove its service, if any. Returns whether it was running."""
    pid = node_pid(saved)
    if service is not None:
        service.uninstall()
    if pid is not None and node_pid(saved) == pid:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    if not wait_until(lambda: node_pid(saved) is None, _NOTICE_AFTER_S):
        print_status(f"waiting for the node (process {pid}) to finish its work")
        wait_until(lambda: node_pid(saved) is None, math.inf)  # the node limits its own drain
    return pid is not None
