"""The `reload` command, which reloads the app on running nodes."""

from __future__ import annotations

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json, print_status
from meshnode.cli.connection.flags import host_option, mesh_options
from meshnode.cli.connection.http_client import post
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.errors import AppError


@click.command()
@click.option("--all", "everywhere", is_flag=True, help="Reload every node in the mesh, each from its own files.")
@host_option("Reload this node, by name or id [the local node, or the seed].")
@mesh_options
@json_option
def reload(everywhere: bool, host: str | None, node: MeshConnection, as_json: bool) -> None:
    """Reload the app without losing tasks.

    If the app fails to load, the node keeps its current version. Handlers run in the node process, so changing them
    requires a restart.
    """
    from meshnode.workers.deploy.reload import TIMEOUT_S

    if everywhere and host is not None:
        raise click.BadParameter("cannot be combined with --all; give one of them", param_hint="--on")
    target, host = (node.any_node(), None) if everywhere else node.route_to(host)
    body = {"all": everywhere} if host is None else {"node": host}
    reloaded = post(target, "/reload", body, timeout_s=TIMEOUT_S + 5.0)["reloaded"]
    if as_json:
        print_json(reloaded)
    else:
        for one in reloaded:
            if "error" not in one:
                programs = ", ".join(one["programs"]) or "no program"
                print_status(f"{one['node']} has loaded version {one['version'] or '(unknown)'}: {programs}")
    failed = [f"{one['node']}: {one['error']}" for one in reloaded if "error" in one]
    if failed:
        raise AppError("; ".join(failed))
    versions = {one["version"] for one in reloaded}
    if len(versions) > 1 and not as_json:
        print_status(
            f"the nodes have {len(versions)} versions of the app: copy its files to all hosts, then reload once more"
        )
