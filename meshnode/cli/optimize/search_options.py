"""The flags that `optimize` and `demos select` share."""

from __future__ import annotations

from collections.abc import Mapping

import click

from meshnode.cli.connection.http_client import get
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.errors import InvalidInput

teacher_option = click.option(
    "--teacher", metavar="MODEL", help="The mesh model whose runs become demos. Scores use the program's own model."
)
train_option = click.option(
    "--train", metavar="FILE", help="Take demos from this file. Without it, they come from DATA."
)
test_option = click.option(
    "--test", metavar="FILE", help="Report the result's score on these examples, which the search never sees."
)
test_share_option = click.option(
    "--test-share",
    metavar="F",
    type=click.FloatRange(0, 0.5, max_open=True),
    help="Without --test, set this share of DATA aside instead; 0 for none [0.25].",
)


def require_known(node: MeshConnection, flags: Mapping[str, object]) -> None:
    """Raise InvalidInput if one of these flags is set, and the node's release would reject it as an unknown field."""
    from meshnode.optimization.run_version import OWN_TEACHER_LEVEL

    given = [flag for flag, value in flags.items() if value is not None]
    if not given:
        return
    for member in get(node, "/members?releases"):
        if member["node_id"] == node.any_node().node_id and member.get("protocol_level", 0) < OWN_TEACHER_LEVEL:
            raise InvalidInput(f"{member['name']} runs a release without {given[0]}; upgrade and restart all nodes")
