"""The retry policy of commands that follow a stream or wait for a run, whose node may restart meanwhile."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Iterator

from meshnode.cli.common.output import print_status
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.host.node_registry import LocalNode, running
from meshnode.errors import MeshError, Unreachable
from meshnode.recovery import Reason

RECONNECT_S = 60.0
RETRY_S = 1.0


def pause_before_retry(connection: MeshConnection, error: Exception, last_contact_at: float) -> None:
    """Sleep, or raise MeshError if retrying is futile or the last contact, a `time.monotonic()`, was too long ago."""
    if isinstance(error, MeshError) and error.reason == Reason.DAMAGED:
        raise error
    if connection.is_cluster_down:
        raise MeshError("the local cluster is down; unless it was deleted, `meshnode cluster up` continues") from None
    if time.monotonic() - last_contact_at > RECONNECT_S:
        advice = "on another host or --node, find it with `meshnode runs list`, and use `meshnode runs wait RUN`"
        raise MeshError(f"{error}; the run is unaffected: {advice}") from None
    time.sleep(RETRY_S)


def across_restarts[T](
    connection: MeshConnection, read: Callable[[LocalNode], Iterable[T | None]], *, caveat: str = ""
) -> Iterator[T]:
    """Yield the items of an endless stream, calling `read` again whenever it breaks. An item of None is a keepalive.

    caveat: appended to the notice of a lost connection.
    Raises any error before the first item, and Unreachable if the node stays away for RECONNECT_S.
    """
    other_meshes = {one.mesh_id for one in running()} - {connection.any_node().mesh_id, None}
    deadline: float | None = None
    while True:
        was_connected = False
        try:
            if (node := connection.any_node()).mesh_id in other_meshes:
                raise Unreachable("only nodes of other meshes are running here")
            for item in read(node):
                if deadline is not None and not was_connected:
                    print_status("reconnected")
                was_connected = True
                if item is not None:
                    yield item
            raise Unreachable("the node ended the stream")
        except (MeshError, json.JSONDecodeError) as error:  # a killed node may leave half a line
            if was_connected:
                print_status(f"lost the connection to the node; reconnecting{caveat}")
                deadline = time.monotonic() + RECONNECT_S
            elif deadline is None:
                raise
            elif time.monotonic() > deadline:
                raise Unreachable(f"could not reconnect within {RECONNECT_S:g} s: {error}") from None
        time.sleep(RETRY_S)
