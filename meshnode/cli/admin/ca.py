"""The `ca` commands, which restrict a mesh to nodes with a certificate.

meshnode ca init --out mesh-ca.key --mesh-key mesh.key    once; give nodes the mesh key, never the CA key
meshnode ca request --data-dir DIR                        on the node: prints its id
meshnode ca sign NODEID --ca mesh-ca.key --out FILE       on the CA host: install as DIR/identity.cert
meshnode ca revoke NODEID --ca mesh-ca.key                on any host that runs a member
"""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json, print_line, print_status
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import post
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.text.counts import counted
from meshnode.errors import ConfigError

PATH = click.Path(path_type=Path)
DAY_S = 86_400
ca_option = click.option(
    "--ca",
    "authority",
    metavar="FILE",
    type=PATH,
    default=Path("mesh-ca.key"),
    help="The authority's key [mesh-ca.key].",
)


@click.group()
def ca() -> None:
    """Admit only nodes that you have certified."""


@ca.command()
@click.option("--out", metavar="FILE", type=PATH, default=Path("mesh-ca.key"), help="The file to write [mesh-ca.key].")
@click.option(
    "--mesh-key", "key_file", metavar="FILE", type=PATH, envvar="MESHNODE_KEY_FILE", required=True,
    help="The key file of the mesh that will require certificates.",
)  # fmt: skip
@json_option
def init(out: Path, key_file: Path, as_json: bool) -> None:
    """Create a certificate authority.

    It is recorded in the mesh key file. Nodes that use the file require certificates after their next start.
    """
    from meshnode.cluster.security.certificates import make_authority
    from meshnode.cluster.security.keyfile import load_keys, save_keys

    content = load_keys(key_file)
    if content.authority is not None:
        raise ConfigError(f"{key_file} already has a certificate authority ({content.authority.hex()[:8]}…)")
    created = make_authority(out)
    save_keys(key_file, replace(content, authority=created.public_key))
    if as_json:
        print_json({"file": str(out), "authority": created.public_key.hex()})
    else:
        print_status(f"{out} is the authority's key; keep it off the nodes. {key_file} now requires certificates:")
        print_status(f"  meshnode ca sign --ca {out} --data-dir DIR    # for each node, before it is started again")


@ca.command()
@click.option("--data-dir", metavar="DIR", type=PATH, required=True, help="The node's data directory.")
@json_option
def request(data_dir: Path, as_json: bool) -> None:
    """Print a node's id, for the authority to sign.

    A node that was never started gets its id now.
    """
    from meshnode.core.node_identity import load_identity

    node_id = load_identity(data_dir).node_id
    if as_json:
        print_json({"node_id": node_id})
    else:
        print_line(node_id)


@ca.command()
@click.argument("node_id", metavar="[NODEID]", required=False)
@ca_option
@click.option(
    "--data-dir", metavar="DIR", type=PATH, help="A node's data directory on this machine, instead of its id."
)
@click.option("--out", metavar="FILE", type=PATH, help="The file to write. With --data-dir it is DIR/identity.cert.")
@click.option(
    "--days",
    metavar="N",
    type=click.IntRange(1, 3650),
    default=365,
    help="Days for which the certificate is valid [365].",
)
@json_option
def sign(
    node_id: str | None, authority: Path, data_dir: Path | None, out: Path | None, days: int, as_json: bool
) -> None:
    """Certify a node."""
    from meshnode.cli.common.output_files import check_outputs
    from meshnode.cluster.security.certificates import CERTIFICATE_FILE, load_authority
    from meshnode.cluster.security.keyfile import write_secret
    from meshnode.core.node_identity import load_identity

    if data_dir is not None:
        node_id = load_identity(data_dir).node_id
        out = out or data_dir / CERTIFICATE_FILE
    if node_id is None or out is None:
        raise click.UsageError("name the node by --data-dir DIR, or by its id together with --out FILE")
    _check_id(node_id)
    certificate = load_authority(authority).certify(node_id, int(time.time()) + days * DAY_S)
    check_outputs({"--out": out}, [authority])
    write_secret(out, certificate.hex().encode() + b"\n", new=False)
    if as_json:
        print_json({"node_id": node_id, "file": str(out), "days": days})
    else:
        print_status(f"{out} certifies node {node_id} for {counted(days, 'day')}")


@ca.command()
@click.argument("node_id", metavar="NODEID")
@ca_option
@mesh_options
@json_option
def revoke(node_id: str, authority: Path, node: MeshConnection, as_json: bool) -> None:
    """Permanently remove a node from the mesh.

    Every node closes its connections to it.
    """
    from meshnode.cluster.security.certificates import load_authority

    _check_id(node_id)
    statement = load_authority(authority).revoke(node_id)
    response = post(node, "/security/revoke", {"statement": statement.hex()})
    if as_json:
        print_json(response)
    else:
        print_status(f"{node_id} is revoked. It still holds the mesh key: rotate that (`meshnode keys install`)")
    if names := ", ".join(response.get("unreached", ())):
        print_status(f"warning: could not reach {names}; it may be accepted there until the mesh is connected again")


def _check_id(node_id: str) -> None:
    if len(node_id) != 32 or set(node_id) - set("0123456789abcdef"):
        raise click.UsageError(f"{node_id!r} is not a node id; `meshnode members --json` lists them")
