"""The `invite` command: creates, lists and revokes invitations."""

from __future__ import annotations

import click

from meshnode.cli.common.options import json_option, seconds_of
from meshnode.cli.common.output import print_json, print_line, print_status, print_table
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import NodeTarget, get, post
from meshnode.core.addresses import is_loopback, split_address

_COLUMNS = ("id", "status", "issuer", "created_by", "expires", "used_by")


@click.command()
@click.option("--expires", metavar="DURATION", default="1h", help="How long the token works, such as 10m or 7d [1h].")
@click.option("--address", metavar="HOST[:PORT]", help="The address at which the new machine reaches this node.")
@click.option("--list", "is_listing", is_flag=True, help="List the mesh's invitations instead.")
@click.option("--revoke", metavar="ID", help="Revoke an open invitation instead.")
@mesh_options
@json_option
def invite(
    expires: str, address: str | None, is_listing: bool, revoke: str | None, node: NodeTarget, as_json: bool
) -> None:
    """Print the command with which one more machine joins.

    Its token works once. Whoever uses it gets the mesh key, and so full access to the mesh.
    """
    if [is_listing, revoke is not None, address is not None].count(True) > 1:
        raise click.UsageError("give only one of --list, --revoke and --address")
    if is_listing:
        _list(node, as_json=as_json)
    elif revoke is not None:
        revoked = post(node, "/invitations/revoke", {"id": revoke})
        if as_json:
            print_json(revoked)
        else:
            print_status(f"invitation {revoke} is revoked")
    else:
        _create(node, expires, address, as_json=as_json)


def _create(node: NodeTarget, expires: str, address: str | None, *, as_json: bool) -> None:
    created = post(node, "/invitations", {"expires_in_s": seconds_of(expires, "--expires"), "address": address or ""})
    if as_json:
        print_json(created)
        return
    print_status("Run this on the new machine; add --accept-apps to run jobs there, or --client on a laptop:")
    print_line(f"meshnode join {created['token']}")
    print_status("On a disposable host, such as a spot instance, add --voter never.")
    print_status(f"Invitation {created['id']} works once, within {expires}, and grants full access to the mesh.")
    if is_loopback(split_address(created["address"])[0]):
        print_status(f"warning: it leads to {created['address']}, which other machines reach only through a tunnel")
    else:
        print_status(f"The machine must reach TCP {created['address']}; to use another address, add --address HOST.")


def _list(node: NodeTarget, *, as_json: bool) -> None:
    invitations = get(node, "/invitations")
    if as_json:
        print_json(invitations)
    elif invitations:
        rows = ([one[column] for column in _COLUMNS] for one in invitations)
        print_table([column.replace("_", " ") for column in _COLUMNS], rows, spare=("created by", "issuer"))
    else:
        print_status("there are no invitations; `meshnode invite` creates one")
