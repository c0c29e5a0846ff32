"""The `page` command, which prints a node's dashboard URL."""

from __future__ import annotations

import click

from meshnode.cli.common.options import node_option
from meshnode.cli.common.output import print_line
from meshnode.errors import MeshError


@click.command()
@node_option
@click.option(
    "--token",
    "show_token",
    is_flag=True,
    help="Also print the node's token, which the dashboard needs to sign in and make changes.",
)
@click.option("--open", "in_browser", is_flag=True, help="Open the dashboard in the browser.")
def page(node: str | None, show_token: bool, in_browser: bool) -> None:
    """Print the URL of a node's dashboard."""
    from meshnode.core.host.node_registry import find_any

    found = find_any(node)
    address = f"{found.url}/"
    print_line(address)
    if show_token:
        if found.token is None:
            raise MeshError("the node's token is known only on its own machine; run this command there")
        print_line(found.token)
    if in_browser:
        click.launch(address)
