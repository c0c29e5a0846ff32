"""A temporary in-process node for a command, either standalone with an app or as a client of a mesh.

It reads the settings of the host's node, but ignores those that are meant only for that node; see `host_settings`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from meshnode.cli.common.output import print_status
from meshnode.cli.common.warning_output import input_warnings, print_warning
from meshnode.cli.node.options import load
from meshnode.core.config.node import Config
from meshnode.core.host.join_settings import settings_for_seeds
from meshnode.core.host.node_registry import LocalNode
from meshnode.core.logs import configure_logs
from meshnode.core.run_warnings import listen_for_warnings
from meshnode.core.runtime.event_loop import run
from meshnode.node import Node
from meshnode.node.blocking.host_settings import without_host_settings
from meshnode.node.blocking.join_progress import report_join_progress


def temporary_node_config(given: Mapping[str, Any], defaults: Mapping[str, Any] | None = None) -> Config:
    """Build a temporary node's configuration. Raises ConfigError.

    given: settings that override the environment and the file; with seeds, the node is a client.
    defaults: settings that those override. Connection settings also default to those of a local member of the mesh.
    """
    role = "client" if given.get("seeds") else "node"
    given = {"role": role, "port": 0, "http": False, "http_bind": "127.0.0.1", "log_level": "warning", **given}
    config = load(None, **given)
    defaults = {**(settings_for_seeds(config.seeds) if config.seeds else {}), **(defaults or {})}
    taken = {name: value for name, value in defaults.items() if config.sources[name] == "default"}
    config = load(None, **{**given, **taken}) if taken else config
    return without_host_settings(config, given)


def run_on_temporary_node[T](config: Config, work: Callable[[Node], Awaitable[T]]) -> T:
    """Start a node, run `work` on its event loop in this thread, and stop it."""

    async def main() -> T:
        async with _started(config) as node:
            with listen_for_warnings(print_warning, input_warnings()):
                return await work(node)

    configure_logs(config.log_level, form="plain")
    return run(main())


@contextmanager
def serve_temporary_node(config: Config) -> Iterator[LocalNode]:
    """Run a node with HTTP in a background thread. It is not registered, so other commands do not find it."""
    from meshnode.node.blocking.client import BlockingMesh

    class Client(BlockingMesh):
        def endpoint(self) -> LocalNode:
            node, ready = self._node, self._node.ready
            fingerprint = ready.get("tls_fingerprint")
            model_key = node.shared_key.current() if node.shared_key is not None else None
            return LocalNode(
                ready["http"], node.token, model_key=model_key, tls=bool(fingerprint), tls_fingerprint=fingerprint
            )

    configure_logs(config.log_level, form="plain")
    client = Client(config)
    with client:
        yield client.endpoint()


@asynccontextmanager
async def _started(config: Config) -> AsyncIterator[Node]:
    def report(seeds: str, seconds_left: int) -> None:
        print_status(f"{seeds} has not accepted the join yet; trying for {seconds_left} s more")

    node = Node(config)
    progress = asyncio.create_task(report_join_progress(config, report))
    try:
        await node.start()
    finally:
        progress.cancel()
    try:
        yield node
    finally:
        await node.stop()
