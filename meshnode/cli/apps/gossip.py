"""The `event` and `query` commands, which broadcast through gossip."""

from __future__ import annotations

import json
from typing import Any

import click

from meshnode.cli.common.options import DashValueCommand, json_option
from meshnode.cli.common.output import print_json, print_status, print_table
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import post
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.text.counts import counted


@click.command(cls=DashValueCommand)
@click.argument("name")
@click.argument("payload", required=False)
@mesh_options
@json_option
def event(name: str, payload: str | None, node: MeshConnection, as_json: bool) -> None:
    """Broadcast an event to every node.

    Nodes handle it with @app.on_event(NAME). PAYLOAD is JSON or a plain string, up to 512 bytes.
    """
    answer = post(node, "/event", {"name": name, "payload": _value(payload)})
    if as_json:
        print_json(answer)
    else:
        print_status(f"{name} is being broadcast to every node")


@click.command(cls=DashValueCommand)
@click.argument("name")
@click.argument("payload", required=False)
@click.option(
    "--timeout",
    "timeout_s",
    metavar="S",
    type=click.FloatRange(0.001, 300),
    default=5.0,
    help="The maximum seconds to wait for all nodes to respond [5].",
)
@mesh_options
@json_option
def query(name: str, payload: str | None, timeout_s: float, node: MeshConnection, as_json: bool) -> None:
    """Send a query to every node and print the responses.

    Nodes respond with @app.on_query(NAME). Exit 1 if none does. PAYLOAD is JSON or a plain string, up to 512 bytes. A
    response may have up to 1000 bytes.
    """
    body = {"name": name, "payload": _value(payload), "timeout_s": timeout_s}
    found = post(node, "/query", body, timeout_s=timeout_s + 5.0)
    answers = found["answers"]
    if as_json:
        print_json(answers)
    elif answers:
        rows = ((one["name"], json.dumps(one["answer"], ensure_ascii=False), one["node_id"][:12]) for one in answers)
        print_table(("node", "answer", "node id"), rows)
    if not as_json:
        how = "" if answers else f"; add a handler with @app.on_query({name!r})"
        print_status(f"{len(answers)} of {counted(found['asked'], 'node')} answered{how}")
    if not answers:
        click.get_current_context().exit(1)


def _value(text: str | None) -> Any:
    if text is None:
        return None
    try:
        return json.loads(text)
    except ValueError:
        return text
