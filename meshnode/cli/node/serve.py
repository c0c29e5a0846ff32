"""Runs the node for `meshnode start` until it is signaled or leaves the mesh."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from channels.errors import AddressInUse
from meshnode.cli.common.output import print_status
from meshnode.cli.node.startup_hints import port_conflict_hint, reject_http_seeds, startup_warnings
from meshnode.cluster.security.user_key import is_user_key
from meshnode.core.addresses import is_loopback, split_address
from meshnode.core.host import file_descriptors
from meshnode.core.host.directory_lock import refuse_if_in_use
from meshnode.core.host.disk_reserve import room_bytes
from meshnode.core.host.node_registry import read_private, registered, running, write_private
from meshnode.core.host.ready_file import clear_ready_file, write_ready_file
from meshnode.core.host.safe_stdout import SafeTextStream
from meshnode.core.logs import configure_logs, get_logger
from meshnode.core.runtime.event_loop import run
from meshnode.core.runtime.garbage_collection import tune_for_serving
from meshnode.errors import ConfigError, MeshError, StorageFull
from meshnode.node import Node
from meshnode.node.blocking.join_progress import report_join_progress
from meshnode.state.wal.disaster_recovery import forget

if TYPE_CHECKING:
    from meshnode import Config
    from meshnode.core.logs import LogFormat

#: How long the app's threads may keep running after the node stops.
THREADS_S = 3.0
#: The delay after startup before checking for a forgotten seed or a duplicate name.
HINT_DELAY_S = 1.0
#: How long a full log pipe may block the event loop.
LOG_TIMEOUT_S = 0.1
#: The free space at which a node that a full disk has stopped starts again, and how often it is checked.
RESTART_BYTES, RESTART_S = 4 << 20, 2.0


def serve(config: Config, log_format: LogFormat, registration: Path | None = None) -> None:
    """Run a node until it leaves. Raises ConfigError and the errors of `Node`.

    registration: the file for its registry entry, instead of one in the runtime directory.
    """
    sys.stdout, sys.stderr = (
        SafeTextStream(one, timeout_s=LOG_TIMEOUT_S) for one in (1, 2)
    )  # handlers print here, too
    configure_logs(config.log_level, form=log_format)
    file_descriptors.raise_limit()
    run(_serve(config, registration))


async def _serve(config: Config, registration: Path | None) -> None:
    if config.data_dir is not None:
        refuse_if_in_use(config.data_dir)  # check first: the running node may own the ready file
    if config.ready_file is not None:
        # A stale file would signal readiness too early.
        clear_ready_file(config.ready_file)
    stop_requested = _stop_on_signals()
    try:
        reject_http_seeds(config.seeds, running())
        former_peer: str | None = None
        while (former_peer := await _outlast_full_disk(config, former_peer, stop_requested, registration)) is not None:
            if config.ready_file is not None:
                clear_ready_file(config.ready_file)
            if config.data_dir is not None:
                forget(config.data_dir)  # moves the unused state aside
    except ConfigError as error:
        # The arguments were valid but a resource, such as a port, is unavailable: not a usage error.
        is_taken = isinstance(error.__context__, AddressInUse)
        raise MeshError(f"{error}{port_conflict_hint(running()) if is_taken else ''}") from None
    finally:
        _schedule_forced_exit()


async def _outlast_full_disk(
    config: Config, former_peer: str | None, stop_requested: asyncio.Event, registration: Path | None
) -> str | None:
    """Like `_run_node`. The node of `meshnode up` may have no supervisor, so it restarts itself once there is room."""
    has_served = asyncio.Event()
    while not stop_requested.is_set():
        try:
            return await _run_node(config, former_peer, stop_requested, registration, has_served)
        except StorageFull:
            if registration is None or config.data_dir is None or not has_served.is_set():
                raise
        get_logger("meshnode.start").warning("the disk is full; the node starts again once it has room")
        while not stop_requested.is_set():
            await _first_of(stop_requested.wait(), asyncio.sleep(RESTART_S))
            if room_bytes(config.data_dir, reserves=0) >= RESTART_BYTES:
                break
    return None


async def _run_node(
    config: Config,
    former_peer: str | None,
    stop_requested: asyncio.Event,
    registration: Path | None,
    has_served: asyncio.Event,
) -> str | None:
    """Run one node. Return a former peer's address if another node should replace it and join that peer."""
    node, rejoining = Node(config), asyncio.Event()
    node.former_mesh.seed, node.former_mesh.restart = former_peer, rejoining.set
    try:
        starting = asyncio.ensure_future(node.start())
        progress = asyncio.ensure_future(report_join_progress(config))
        await _first_of(starting, stop_requested.wait())
        progress.cancel()
        if starting.done():
            await starting
            has_served.set()
            # By then, nodes started together have discovered each other.
            hint_timer = asyncio.get_running_loop().call_later(HINT_DELAY_S, _log_startup_hints, node)
            try:
                await _run(node, registration, stop_requested, rejoining)
            finally:
                hint_timer.cancel()
        else:
            starting.cancel()
            await asyncio.wait([starting])
    finally:
        await node.stop()
    return None if stop_requested.is_set() or not rejoining.is_set() else node.former_mesh.seed


def _schedule_forced_exit() -> None:
    """Force an exit after a grace period, because Python would wait forever for the app's threads."""
    code = 0 if sys.exc_info()[0] is None else 1

    def end() -> None:
        time.sleep(THREADS_S)
        ours = (threading.main_thread(), threading.current_thread())
        names = [thread.name for thread in threading.enumerate() if thread not in ours and not thread.daemon]
        get_logger("meshnode.start").warning("exiting while app threads are still running", threads=", ".join(names))
        os._exit(code)

    threading.Thread(target=end, name="end", daemon=True).start()


def _original_seeds(node: Node) -> list[str]:
    """Return the seeds with which the node entered its mesh. It stays there even if later seeds belong to another."""
    seeds = list(node.config.seeds)
    if node.config.data_dir is None:
        return seeds
    path = node.config.data_dir / "seeds.json"
    stored = read_private(path) or {}
    if node.mesh_id not in stored:
        with suppress(OSError):  # a client's directory may be read-only
            write_private(path, {node.mesh_id: seeds})
    return list(stored.get(node.mesh_id, seeds))


async def _run(node: Node, registration: Path | None, *stops: asyncio.Event) -> None:
    shared_key_file = node.shared_key.file if node.shared_key else None
    entry = {**node.ready, "variables_url": node.config.variables_url, "seeds": _original_seeds(node)}
    with registered(entry, node.token, node.model_key, shared_key_file, path=registration):
        if node.config.ready_file is not None:
            write_ready_file(node.config.ready_file, node.ready)
        _greet(node)
        _reload_on_hangup(node)
        tune_for_serving()
        await _first_of(*(stop.wait() for stop in stops), node.wait_left(), file_descriptors.watch())
        await node.drain()


async def _first_of(*work: Any) -> None:
    """Wait for the first awaitable and propagate its error. Cancel the others, except those passed in as tasks."""
    tasks = [asyncio.ensure_future(one) for one in work]
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task, given in zip(tasks, work, strict=True):
        if task is not given:
            task.cancel()
    for task in done:
        task.result()


def _stop_on_signals() -> asyncio.Event:
    """Return an event set by SIGTERM or SIGINT. A second SIGINT exits immediately."""
    stop_requested = asyncio.Event()

    def interrupt() -> None:
        if stop_requested.is_set():
            os._exit(130)
        stop_requested.set()

    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stop_requested.set)
    loop.add_signal_handler(signal.SIGINT, interrupt)
    return stop_requested


def _reload_on_hangup(node: Node) -> None:
    """Reload the mesh key file on SIGHUP. An invalid file changes nothing."""

    def reload() -> None:
        try:
            node.reload_keys()
        except MeshError as error:
            get_logger("meshnode.start").error("mesh keys not reloaded", error=str(error))

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reload)


def _greet(node: Node) -> None:
    if not sys.stderr.isatty():
        return  # the JSON log has the same information
    ready = node.ready
    key = "" if is_user_key(node.config.key_file) else f" --mesh-key {node.config.key_file}"
    if node.config.insecure:
        key = " --insecure" * node.config.insecure
    others = "Others on this machine" if is_loopback(split_address(ready["gossip"])[0]) else "Others"
    print_status(f"{ready['name']} is ready. {others} join with: meshnode start --seed {ready['gossip']}{key}")
    if ready["http"]:
        scheme = "https" if node.config.tls_cert_file else "http"
        print_status(f"Dashboard: {scheme}://{ready['http']}/ (`meshnode dashboard` signs in). Ctrl-C stops the node.")


def _log_startup_hints(node: Node) -> None:
    log = get_logger("meshnode.start")
    for hint in startup_warnings(node.mesh.me, node.mesh_id, node.members(), running()):
        log.warning(hint)
    if node.config.sources["key_file"] != "default" and node.config.bind == "127.0.0.1":
        log.info("only nodes of this machine can join; for others start it with --bind 0.0.0.0")
