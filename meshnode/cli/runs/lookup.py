"""Finds stored runs: in a given store, in a given mesh, or by default on this machine and in its saved mesh."""

from __future__ import annotations

import os
from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING

import click

from meshnode.cli.common.output import print_status
from meshnode.cli.connection.http_client import get
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.host.node_registry import running
from meshnode.errors import InvalidInput, MeshError, Unreachable

if TYPE_CHECKING:
    from meshnode.runs import StoredRun
    from meshnode.storage.runs import Run


def load_run(run: str, url: str | None, node: MeshConnection | None) -> StoredRun:
    """Load a run by id or name, or the newest. url: the value of --runs. Raises as `meshnode.runs.load` does."""
    stored = _load(run, url, node)
    name_owner(run, stored.run_id, stored.run.settings.get("by"))
    return stored


def name_owner(given: str, run_id: str, by: str | None) -> None:
    """Report, once per command, that a name or "last" means a run that was started by someone else or elsewhere."""
    if not by or given == run_id:
        return
    from meshnode.evaluation.run_writer import user_at_host

    context = click.get_current_context(silent=True)
    named = set() if context is None else context.meta.setdefault("meshnode.named_owners", set())
    if by != user_at_host() and run_id not in named:
        named.add(run_id)
        print_status(f"{given!r} is run {run_id} of {by}")


def _load(run: str, url: str | None, node: MeshConnection | None) -> StoredRun:
    from meshnode.runs import load

    if node is not None and node.is_explicit:
        return load(run, runs=url, node=node.any_node())
    # `load` itself searches the meshes of running nodes, but it cannot find a temporary client.
    if url is not None or node is None or not node.is_temporary or (client := node.saved_mesh_node()) is None:
        return load(run, runs=url)
    try:
        return load(run, node=client)
    except InvalidInput:
        return load(run)  # a run of this machine from before it joined


def newest_runs(limit: int, url: str | None, node: MeshConnection) -> list[Run]:
    """Return the newest runs. url: the value of --runs."""
    from meshnode.runs import newest

    if node.is_explicit:
        return newest(limit, runs=url, node=node.any_node())
    member = node.saved_mesh_node() if url is None else None
    if member is not None and not node.is_temporary and not os.environ.get("MESHNODE_RUNS"):
        with suppress(Unreachable):  # it lists this machine's store too, which saves loading the database library
            return newest(limit, node=member)
    found = newest(limit, runs=url)
    if member is not None:
        try:
            found += newest(limit, node=member)
        except Unreachable as error:
            print_status(f"warning: continuing without the mesh: {error}")
        # The mesh's record of a run replaces this machine's copy.
        found = sorted({run.run_id: run for run in found}.values(), key=attrgetter("created"), reverse=True)
    return found[:limit]


def detached_statuses() -> dict[str, str]:
    """Return the statuses of the detached runs in the meshes of this machine's nodes, by id."""
    statuses: dict[str, str] = {}
    for node in {one.mesh_id: one for one in running()}.values():
        with suppress(MeshError):
            statuses |= {one["run"]: one["status"] for one in get(node, "/detached-runs", timeout_s=60.0)}
    return statuses
