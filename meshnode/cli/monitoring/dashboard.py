"""The `dashboard` command, which prints a node's dashboard URL."""

from __future__ import annotations

import threading

import click

from meshnode.cli.common.output import print_line, print_status
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import post
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.errors import MeshError


@click.command()
@mesh_options
@click.option(
    "--token",
    "show_token",
    is_flag=True,
    help="Also print the node's token, which the dashboard needs to sign in and make changes.",
)
@click.option("--sign-in", is_flag=True, help="Print a link that signs one browser in, read-only, within ten minutes.")
@click.option("--open", "in_browser", is_flag=True, help="Open the dashboard in the browser.")
def dashboard(node: MeshConnection, show_token: bool, in_browser: bool, sign_in: bool) -> None:
    """Print the URL of the dashboard.

    To resume or cancel a run there, enter the token once. To edit variables, the node also needs --page-edits.
    Without a running node, this command serves the dashboard itself, until Ctrl-C.
    """
    found = node.any_node()
    address = found.url + (post(found, "/sign-in/link")["path"] if sign_in else "/")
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
