"""The `ecosystems` commands: show the status of roles across the mesh, and restart them."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import (
    build_table,
    print_json,
    print_status,
    print_table,
    result_stream,
)
from meshnode.cli.connection.flags import host_option, mesh_options
from meshnode.cli.connection.http_client import get, post
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.text.money import amount
from meshnode.core.text.suggestions import did_you_mean
from meshnode.core.text.terminal_escaping import visible
from meshnode.errors import InvalidInput

REFRESH_S = 1.0


watch_option = click.option(
    "--watch", is_flag=True, help="Refresh every second until Ctrl-C; with --json, one list per line."
)


class _EcosystemGroup(click.Group):
    """A group that treats an unknown subcommand as an ecosystem name."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return the subcommand, or a command that shows the named ecosystem."""

        @click.command(cmd_name)
        @watch_option
        @mesh_options
        @json_option
        def show(watch: bool, node: MeshConnection, as_json: bool) -> None:
            _show(cmd_name, node, watch=watch, as_json=as_json)

        return super().get_command(ctx, cmd_name) or show


@click.group(cls=_EcosystemGroup, invoke_without_command=True, subcommand_metavar="[NAME | COMMAND] [ARGS]...")
@watch_option
@mesh_options
@json_option
@click.pass_context
def ecosystems(ctx: click.Context, watch: bool, node: MeshConnection, as_json: bool) -> None:
    """Show the status of ecosystem roles.

    Prints one row per role and node, with state, calls, latency and cost. NAME selects one ecosystem.
    """
    if ctx.invoked_subcommand is None:
        _show(None, node, watch=watch, as_json=as_json)


@ecosystems.command()
@click.argument("role", metavar="NAME[.ROLE]")
@host_option("Restart on this node only [all nodes].")
@mesh_options
@json_option
def restart(role: str, host: str | None, node: MeshConnection, as_json: bool) -> None:
    """Restart a role or a whole ecosystem.

    Calls in flight are retried, so none is lost.
    """
    done = post(node, "/ecosystems/restart", {"role": role, "node": host})
    if as_json:
        print_json(done)
    else:
        for name, roles in done.items():
            print_status(f"{name} is restarting {', '.join(roles)}")


def _show(name: str | None, node: MeshConnection, *, watch: bool, as_json: bool) -> None:
    snapshots = _snapshots(node, name, watch=watch)
    if as_json:
        for roles in snapshots:
            print_json(roles, on_one_line=watch)
    elif watch and result_stream().isatty():
        _watch(snapshots)
    else:
        for roles in snapshots:
            _print(roles)


def _snapshots(node: MeshConnection, name: str | None, *, watch: bool) -> Iterator[list[dict[str, Any]]]:
    while True:
        found = get(node, "/ecosystems")
        roles = [one for one in found if name is None or f"{one['role']}.".startswith(f"{name}.")]
        if name is not None and not roles:
            names = sorted({one["role"].partition(".")[0] for one in found})
            known = ", ".join(names) or "none"
            hint = did_you_mean(name, [*names, *ecosystems.commands], end=" ")
            raise InvalidInput(f"no ecosystem {name!r} runs in this mesh; {hint}available: {known}")
        yield roles
        if not watch:
            return
        time.sleep(REFRESH_S)


def _print(roles: list[dict[str, Any]]) -> None:
    if not roles:
        print_status("no ecosystem runs here; declare one: app.add(meshnode.ecosystem(…)), see docs/ecosystems.md")
        return
    print_table(COLUMNS, map(_row, roles))
    for one in roles:
        if one["trouble"]:
            print_status(f"{one['role']} on {one['node']}: {one['trouble']}")


def _watch(snapshots: Iterator[list[dict[str, Any]]]) -> None:
    from rich.live import Live

    with Live(screen=True, auto_refresh=False) as live:
        for roles in snapshots:
            rows = (["" if cell is None else visible(cell) for cell in _row(one)] for one in roles)
            live.update(build_table(COLUMNS, rows), refresh=True)


COLUMNS = ("role", "node", "state", "#calls", "#failed", "#skipped", "#median", "#95 %", "#restarts", "#USD")


def _row(one: dict[str, Any]) -> Sequence[object]:
    state = one["state"] if not one["due_s"] else f"{one['state']}, again in {one['due_s']:.0f} s"
    counts = one["calls"], one["failed"], one["skipped"]
    times = (None if one[name] is None else f"{one[name]:.3f} s" for name in ("p50_s", "p95_s"))
    return one["role"], one["node"], state, *counts, *times, one["restarts"], amount(one["usd"])
