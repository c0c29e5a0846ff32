"""The `dashboard` command, which prints a link to a node's dashboard."""

from __future__ import annotations

import threading

import click

from meshnode.cli.common.output import print_line, print_status
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import post
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.host.node_registry import LocalNode
from meshnode.errors import MeshError


@click.command()
@mesh_options
@click.option(
    "--token",
    "show_token",
    is_flag=True,
    help="Also print the node's token, which the dashboard needs to make changes.",
)
@click.option("--sign-in/--no-sign-in", default=True, help="Print a link that signs in, or the plain URL [sign in].")
@click.option("--open", "in_browser", is_flag=True, help="Open the dashboard in the browser.")
def dashboard(node: MeshConnection, show_token: bool, in_browser: bool, sign_in: bool) -> None:
    """Print a link to the dashboard.

    It signs one browser in, read-only, within ten minutes.
    To resume or cancel a run there, enter the token once. To edit variables, the node also needs --page-edits.
    Without a running node, this command serves the dashboard itself, until Ctrl-C.
    """
    found = node.any_node()
    address = sign_in_link(found) if sign_in else f"{found.url}/"
    print_line(address)
    if show_token:
        if found.token is None:
            raise MeshError("the node's token is known only on its own machine; run this command there")
        print_line(found.token)
    if in_browser:
        click.launch(address)
    if node.is_temporary:
        print_status("serving the dashboard until you press Ctrl-C")
        threading.Event().wait()


def sign_in_link(node: LocalNode) -> str:
    """Return a link that signs in at a node. Without the node's token it is the plain URL, which has a form."""
    try:
        return node.url + str(post(node, "/sign-in/link")["path"])
    except MeshError as error:
        if error.code not in ("unauthorized", "forbidden"):
            raise
        return f"{node.url}/"
