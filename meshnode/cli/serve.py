"""What `meshnode start` does once it knows its settings: be a node until it is told to leave."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import threading
import time
from typing import TYPE_CHECKING, Any

import structlog

from channels.errors import AddressInUse
from meshnode.cli.output import say
from meshnode.cli.startup_hints import doubts, instead_of_its_port, refuse_pages
from meshnode.core.host import file_descriptors
from meshnode.core.host.directory_lock import refuse_if_in_use
from meshnode.core.host.node_registry import registered, running
from meshnode.core.host.ready_file import clear_ready_file, write_ready_file
from meshnode.core.host.safe_stdout import Printed
from meshnode.core.logs import configure_logs
from meshnode.core.runtime.event_loop import run
from meshnode.errors import ConfigError, MeshError
from meshnode.node import Node
from meshnode.node.join_progress import tell_while_joining

if TYPE_CHECKING:
    from meshnode import Config
    from meshnode.core.logs import LogFormat

#: How long threads of the app may go on once the node has stopped.
THREADS_S = 3.0
#: How long after its start a node looks whether it was meant to be in another mesh, or to have another name.
DOUBT_AFTER_S = 1.0


def serve(config: Config, log_format: LogFormat) -> None:
    """Run a node with these settings; return when it has left. Raises ConfigError and what else `Node` does."""
    sys.stdout, sys.stderr = Printed(1), Printed(2)  # handlers print here, too
    configure_logs(config.log_level, form=log_format)
    file_descriptors.raise_limit()
    run(_serve(config))


async def _serve(config: Config) -> None:
    if config.data_dir is not None:
        refuse_if_in_use(config.data_dir)  # it may be the one whose file is at the same place
    if config.ready_file is not None:
        # A file of an earlier run would tell that this one serves already.
        clear_ready_file(config.ready_file)
    told = _stop_on_signals()
    try:
        refuse_pages(config.seeds, running())
        node = Node(config)
        try:
            starting = asyncio.ensure_future(node.start())
            telling = asyncio.ensure_future(tell_while_joining(config))
            await _first_of(starting, told.wait())
            telling.cancel()
            if starting.done():
                await starting
                # By then nodes that were started together know of each other.
                doubting = asyncio.get_running_loop().call_later(DOUBT_AFTER_S, _tell_doubts, node)
                try:
                    await _run(node, told)
                finally:
                    doubting.cancel()
            else:
                starting.cancel()
                await asyncio.wait([starting])
        finally:
            await node.stop()
            _end_without_threads()
    except ConfigError as error:
        # The command was right; what it asked for can't be had here (a taken port, say): failed, not wrong usage.
        is_taken = isinstance(error.__context__, AddressInUse)
        raise MeshError(f"{error}{instead_of_its_port(running()) if is_taken else ''}") from None


def _end_without_threads() -> None:
    """See that this process ends, though a thread of the app goes on: Python would wait for it for ever."""
    code = 0 if sys.exc_info()[0] is None else 1

    def end() -> None:
        time.sleep(THREADS_S)
        ours = (threading.main_thread(), threading.current_thread())
        names = [thread.name for thread in threading.enumerate() if thread not in ours and not thread.daemon]
        structlog.get_logger("meshnode.start").warning("ended without threads of the app", threads=", ".join(names))
        os._exit(code)

    threading.Thread(target=end, name="end", daemon=True).start()


async def _run(node: Node, told: asyncio.Event) -> None:
    with registered(node.ready, node.token, node.model_key if node.ready["http"] else None):
        if node.config.ready_file is not None:
            write_ready_file(node.config.ready_file, node.ready)
        _greet(node)
        _reload_on_hangup(node)
        # What is loaded by now stays: without this each full collection walks all of it, and holds the loop for 10 ms,
        # or for 100 where much is loaded, whatever is urgent meanwhile.
        gc.collect()
        gc.freeze()
        await _first_of(told.wait(), node.wait_left(), file_descriptors.watch())
        await node.leave()


async def _first_of(*work: Any) -> None:
    """Wait for one to end and raise what it raised; the others are cancelled, but for tasks that were tasks before."""
    tasks = [asyncio.ensure_future(one) for one in work]
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task, given in zip(tasks, work, strict=True):
        if task is not given:
            task.cancel()
    for task in done:
        task.result()


def _stop_on_signals() -> asyncio.Event:
    """Set by the first SIGTERM or SIGINT; a second SIGINT ends the process at once."""
    told = asyncio.Event()

    def interrupt() -> None:
        if told.is_set():
            os._exit(130)
        told.set()

    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, told.set)
    loop.add_signal_handler(signal.SIGINT, interrupt)
    return told


def _reload_on_hangup(node: Node) -> None:
    """SIGHUP reads the mesh key file again; a file that can't be used changes nothing."""

    def reload() -> None:
        try:
            node.reload_keys()
        except MeshError as error:
            structlog.get_logger("meshnode.start").error("mesh keys not reloaded", error=str(error))

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reload)


def _greet(node: Node) -> None:
    if not sys.stderr.isatty():
        return  # there the log says it, one JSON object a line
    ready = node.ready
    say(f"{ready['name']} serves. Others join with: meshnode start --seed {ready['gossip']}")
    if ready["http"]:
        say(f"Look at it on http://{ready['http']}/. Ctrl-C leaves the mesh.")


def _tell_doubts(node: Node) -> None:
    log = structlog.get_logger("meshnode.start")
    for doubt in doubts(node.mesh.me, node.mesh_id, node.members(), running()):
        log.warning(doubt)
    if node.config.key_file is not None and node.config.bind == "127.0.0.1":
        log.info("only nodes of this machine can join; for others start it with --bind 0.0.0.0")
