"""The `keygen` and `keys` commands: create a mesh key, and rotate it without downtime.

`keys rotate` does that on all connected nodes. The other commands are its steps, for key files that nodes cannot write.
They edit the local key file and make local nodes reload it. On other machines, copy the file and run `meshnode keys
reload` (or send SIGHUP). Finish each step everywhere before the next, and wait a few seconds between `use` and
`remove`, so that all nodes have proved the new key to each other:

    meshnode keys install        accept the new key
    meshnode keys use KEYID      send with the new key
    meshnode keys remove KEYID   reject the old key, and nodes that have no other
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json, print_status, print_table
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import get, post
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.host.join_settings import resolve_node_path
from meshnode.core.host.local_cluster import running_cluster_nodes
from meshnode.core.host.node_registry import running
from meshnode.core.host.saved_mesh import load_saved_mesh
from meshnode.core.text.counts import counted

if TYPE_CHECKING:
    from meshnode.cluster.security.keyfile import KeyFile

PATH = click.Path(path_type=Path)
ROTATE_TIMEOUT_S = 180.0  # longer than all steps of a rotation may take


def _or_saved_key(context: click.Context, parameter: click.Parameter, path: Path | None) -> Path:
    if path is not None:
        return path
    if (saved := load_saved_mesh()) is not None:
        return saved.key_file
    for node in running_cluster_nodes():
        if node["key_file"]:
            return Path(node["key_file"])
    raise click.MissingParameter(ctx=context, param=parameter)


key_file_option = click.option(
    "--mesh-key",
    "path",
    metavar="FILE",
    type=PATH,
    envvar="MESHNODE_KEY_FILE",
    callback=_or_saved_key,
    help="The mesh key file [$MESHNODE_KEY_FILE, the saved mesh's, or the local cluster's].",
)
no_reload_option = click.option("--no-reload", is_flag=True, help="Do not make local nodes reload the file.")


@click.command()
@click.option("--out", metavar="FILE", type=PATH, default=Path("mesh.key"), help="The file to write [mesh.key].")
@json_option
def keygen(out: Path, as_json: bool) -> None:
    """Generate a mesh key.

    Every node in the mesh needs the key file. Keep it secret.
    """
    from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys

    key = make_key()
    save_keys(out, KeyFile((key,)), new=True)
    if as_json:
        print_json({"file": str(out), "key": key.key_id})
        return
    print_status(
        f"{out} holds mesh key {key.key_id}, readable by you alone. Give each host a copy. Then, on the first:"
    )
    print_status(f"  meshnode up --mesh-key {shlex.quote(str(out))}")
    print_status("and on every other host, with the address of a running node:")
    print_status(f"  meshnode up --mesh-key {shlex.quote(str(out))} --seed HOST:7700")


@click.group()
def keys() -> None:
    """List and change a mesh's keys while it runs."""


@keys.command()
@click.option("--exclude", metavar="HOST", multiple=True, help="Lock this member out of the mesh; repeatable.")
@click.option("--force", is_flag=True, help="Rotate even if that costs the quorum or the secrets of a job.")
@mesh_options
@json_option
def rotate(exclude: tuple[str, ...], force: bool, node: MeshConnection, as_json: bool) -> None:
    """Replace the mesh key on all connected members.

    Work continues meanwhile. A machine that is off or disconnected is locked out, until it joins with a new invitation.
    """
    result = post(node, "/security/rotate", {"exclude": exclude, "force": force}, timeout_s=ROTATE_TIMEOUT_S)
    if as_json:
        print_json(result)
        return
    print_status(f"the mesh key is now {result['key']} on: {', '.join(result['rotated'])}")
    if result["left_out"]:
        print_status(f"locked out: {', '.join(result['left_out'])}")
    print_status("any other machine must join again with a new token from `meshnode invite`")


@keys.command("list")
@key_file_option
@json_option
def list_(path: Path, as_json: bool) -> None:
    """List the keys in a file.

    The nodes use the first one, and accept all of them.
    """
    from meshnode.cluster.security.keyfile import load_keys

    _print(load_keys(path), as_json=as_json)


@keys.command()
@key_file_option
@click.option(
    "--from", "source", metavar="FILE", type=PATH, help="Import the keys from this file instead of generating one."
)
@no_reload_option
@json_option
def install(path: Path, source: Path | None, no_reload: bool, as_json: bool) -> None:
    """Add a key that nodes accept.

    They do not send with it until `keys use`.
    """
    from meshnode.cluster.security.keyfile import load_keys, make_key

    content = load_keys(path)
    known = {key.key_id for key in content.keys}
    added = [make_key()] if source is None else [key for key in load_keys(source).keys if key.key_id not in known]
    for key in added:
        content = content.installed(key)
    _change(path, content, no_reload=no_reload, as_json=as_json)


@keys.command()
@click.argument("key_id", metavar="KEYID")
@key_file_option
@no_reload_option
@json_option
def use(key_id: str, path: Path, no_reload: bool, as_json: bool) -> None:
    """Make a key the primary key.

    All nodes must already accept it.
    """
    from meshnode.cluster.security.keyfile import load_keys

    _change(path, load_keys(path).used(key_id), no_reload=no_reload, as_json=as_json)


@keys.command()
@click.argument("key_id", metavar="KEYID")
@key_file_option
@no_reload_option
@json_option
def remove(key_id: str, path: Path, no_reload: bool, as_json: bool) -> None:
    """Stop accepting a key.

    Nodes that have no other key are disconnected immediately.
    """
    from meshnode.cluster.security.keyfile import load_keys

    _change(path, load_keys(path).removed(key_id), no_reload=no_reload, as_json=as_json)


@keys.command()
@mesh_options
@json_option
def reload(node: MeshConnection, as_json: bool) -> None:
    """Reload a node's mesh key file."""
    result = post(node, "/security/reload")
    if as_json:
        print_json(result)
    else:
        print_status(f"the node uses {result['keys'][0]} and accepts {', '.join(result['keys'])}")
        if result["disconnected"]:
            print_status(f"it disconnected {counted(len(result['disconnected']), 'node')} without an accepted key")


def _change(path: Path, content: KeyFile, *, no_reload: bool, as_json: bool) -> None:
    from meshnode.cluster.security.keyfile import save_keys

    save_keys(path, content)
    result = {} if no_reload else reload_local_nodes(path)
    _print(content, as_json=as_json, reloaded=sorted(result))


def reload_local_nodes(path: Path) -> dict[str, Any]:
    """Reload the key file on every local node that uses it. Returns the responses by node name."""
    result = {}
    for node in running():
        used = resolve_node_path(get(node, "/config")["values"].get("key_file"), node)
        if used is not None and Path(used).exists() and path.samefile(used):
            result[node.name or node.http] = post(node, "/security/reload")
    return result


def _print(content: KeyFile, *, as_json: bool, reloaded: list[str] | None = None) -> None:
    rows = [{"key": key.key_id, "used": key is content.keys[0]} for key in content.keys]
    if as_json:
        print_json(rows if reloaded is None else {"keys": rows, "reloaded": reloaded})
        return
    print_table(("key", "state"), ((row["key"], "used" if row["used"] else "accepted") for row in rows))
    if reloaded is not None:
        print_status(
            f"these nodes use the file now: {', '.join(reloaded)}" if reloaded else "no node runs here with this file"
        )
