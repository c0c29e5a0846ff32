"""Runs the saved mesh's node. It is always `meshnode up --foreground`, as a detached process or under a service."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from typing import TYPE_CHECKING

from meshnode.cli.common.output import print_status
from meshnode.cli.setup import node_log
from meshnode.core.host.node_registry import LocalNode, is_running, process_start, read_private, running, write_private
from meshnode.core.host.private_files import private_opener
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
_POLL_S = 0.05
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
        with open(saved.log_file, "ab", opener=private_opener) as log:
            environment = {**os.environ, DIRECTORY_VARIABLE: str(saved.directory)}
            process = subprocess.Popen(
                NODE_COMMAND, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, start_new_session=True
            )
    deadline = time.monotonic() + config.join_timeout_s + GRACE_S
    while (node := serving_node(saved)) is None:
        has_exited = process is not None and process.poll() is not None
        error = node_log.fatal_error(saved.log_file, offset)
        if error is not None or has_exited:
            if service is not None:
                service.uninstall()  # or it would be restarted for ever
            raise MeshError(f"the node did not start: {error or 'see `meshnode logs`'}")
        if time.monotonic() > deadline:
            raise MeshTimeout("the node has not started yet; see `meshnode logs`, or stop it with `meshnode down`")
        time.sleep(_POLL_S)
    return node


def stop_node(saved: SavedMesh, service: Service | None) -> bool:
    """Stop the node and remove its service, if any. Returns whether it was running."""
    pid = node_pid(saved)
    if service is not None:
        service.uninstall()
    if pid is not None and node_pid(saved) == pid:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    notice_at: float | None = time.monotonic() + _NOTICE_AFTER_S
    while node_pid(saved) is not None:  # the node limits its own drain
        if notice_at is not None and time.monotonic() > notice_at:
            print_status(f"waiting for the node (process {pid}) to finish its work")
            notice_at = None
        time.sleep(_POLL_S)
    return pid is not None
