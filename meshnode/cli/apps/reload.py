"""The `reload` command, which reloads the app on running nodes."""

from __future__ import annotations

import click

from meshnode.cli.common.options import json_option, node_option
from meshnode.cli.common.output import print_json, print_status
from meshnode.cli.connection.http_client import post
from meshnode.errors import AppError


@click.command()
@click.option("--all", "everywhere", is_flag=True, help="Reload every node in the mesh, each from its own files.")
@node_option
@json_option
def reload(everywhere: bool, node: str | None, as_json: bool) -> None:
    """Reload the app without losing tasks.

    If the app fails to load, the node keeps its current version. Handlers run in the node process, so changing them
    requires a restart.
    """
    from meshnode.core.host.node_registry import find, find_any
    from meshnode.workers.deploy.reload import TIMEOUT_S

    target = find_any(node) if everywhere else find(node)
    reloaded = post(target, "/reload", {"all": everywhere}, timeout_s=TIMEOUT_S + 5.0)["reloaded"]
    if as_json:
        print_json(reloaded)
    for one in reloaded if not as_json else ():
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
