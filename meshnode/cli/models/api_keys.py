"""The `models key` commands, which manage the gateway's personal keys and its shared key."""

from __future__ import annotations

import time
from typing import Any

import click

from meshnode.cli.common.options import json_option, unix_time_of
from meshnode.cli.common.output import print_json, print_status, print_table, print_text
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import get, post
from meshnode.cli.connection.mesh_connection import MeshConnection


@click.group()
def key() -> None:
    """Manage the gateway's API keys."""


@key.command()
@click.argument("name")
@click.option("--expires", metavar="WHEN", help="A duration such as 12h or 30d, or a date such as 2031-06-30 [never].")
@click.option("--model", "models", metavar="NAME", multiple=True, help="Allow only this model; repeatable [all].")
@click.option(
    "--program", "programs", metavar="NAME", multiple=True, help="Allow only this program, and any --model; repeatable."
)
@click.option("--read", is_flag=True, help="Also allow reading the dashboard, metrics, runs and variables.")
@mesh_options
@json_option
def add(
    *,
    name: str,
    expires: str | None,
    models: tuple[str, ...],
    read: bool,
    node: MeshConnection,
    as_json: bool,
    programs: tuple[str, ...] = (),
) -> None:
    """Create a personal API key for user NAME, and print it once.

    The key works on every node. Its requests count against the limits and spend of NAME.
    """
    allowed = [model.strip() for given in models for model in given.split(",")]
    expires_in_s = None if expires is None else unix_time_of(expires, "--expires", future=True) - time.time()
    served = [program.strip() for given in programs for program in given.split(",")]
    body = {"name": name, "expires_in_s": expires_in_s, "models": allowed, "programs": served, "read": read}
    created = post(node, "/models/keys", body)
    if warning := created.pop("warning", None):
        print_status(f"warning: {warning}")
    if as_json:
        print_json(created)
        return
    print_text(created["key"])
    print_status(f"Give this key to {name}. It cannot be shown again.")


@key.command("list")
@click.argument("name", required=False)
@mesh_options
@json_option
def list_keys(name: str | None, node: MeshConnection, as_json: bool) -> None:
    """List the users who have a personal key, or only NAME."""
    keys = [one for one in get(node, "/models/keys") if name is None or one["name"].lower() == name.lower()]
    if as_json:
        print_json(keys)
    elif keys:
        print_table(("name", "models", "read", "created", "expires"), map(_row, keys))
    else:
        print_status(f"no personal key found; create one: meshnode models key add {name or 'NAME'}")


@key.command()
@click.argument("name")
@mesh_options
@json_option
def revoke(name: str, node: MeshConnection, as_json: bool) -> None:
    """Revoke the personal key of user NAME on all nodes."""
    revoked = post(node, "/models/keys/revoke", {"name": name})
    if as_json:
        print_json(revoked)
    else:
        print_status(f"revoked the key of {revoked['name']}")
    if names := ", ".join(revoked.get("unreached", ())):
        print_status(f"warning: could not reach {names}; the key may work there until the mesh is connected again")
    if warning := revoked.get("warning"):
        print_status(f"warning: {warning}")


@key.command()
@click.argument("action", type=click.Choice(["rotate", "off"]))
@mesh_options
@json_option
def shared(action: str, node: MeshConnection, as_json: bool) -> None:
    """Replace a node's shared key, or switch it off.

    This rewrites the node's key file, so it applies to every node that uses the file. No restart is needed.
    """
    changed = post(node, "/models/keys/shared", {"op": action})
    if as_json:
        print_json(changed)
        return
    if changed["key"]:
        print_text(changed["key"])
    print_status(f"the shared key is {'replaced' if changed['key'] else 'off'} on all nodes that use {changed['file']}")


def _row(one: dict[str, Any]) -> tuple[str, ...]:
    expires = "expired" if one["expired"] else one["expires"] or "never"
    allowed = [*(one["models"] or ()), *(f"program {name}" for name in one.get("programs", ()))]
    return one["name"], ", ".join(allowed or ["all"]), "yes" if one["read"] else "no", one["created"], expires
