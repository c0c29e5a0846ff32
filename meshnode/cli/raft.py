"""raft: for operators, who leads and who votes, and what to do when most of those who vote are gone."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.http_client import post
from meshnode.cli.options import json_option, node_option
from meshnode.cli.output import print_json, say
from meshnode.errors import MeshError

if TYPE_CHECKING:
    from meshnode.state.wal.disaster_recovery import Standing

data_dir_argument = click.argument("data_dir", metavar="DATA-DIR", type=click.Path(path_type=Path))
yes_option = click.option("--yes", is_flag=True, help="Do it. Without --yes nothing is changed.")


@click.group()
def raft() -> None:
    """Change who leads and votes, and repair logs.

    `meshnode status` shows who leads and who votes. Nodes mostly see to it themselves.
    """


@raft.command()
@click.argument("target", metavar="NODE")
@node_option
@json_option
def transfer(target: str, node: str | None, as_json: bool) -> None:
    """Hand leadership to NODE, which must be a voter."""
    _change("transfer", target, node, as_json, lambda _: f"{target} leads")


@raft.command()
@click.argument("target", metavar="NODE")
@node_option
@json_option
def add(target: str, node: str | None, as_json: bool) -> None:
    """Make NODE a voter.

    It learns first. It votes once it has the whole log and the number of voters stays odd.
    """
    _change("add", target, node, as_json, lambda after: _part(target, after))


@raft.command()
@click.argument("target", metavar="NODE")
@node_option
@json_option
def remove(target: str, node: str | None, as_json: bool) -> None:
    """Take a dead NODE out, without waiting for its replacement."""
    _change("remove", target, node, as_json, lambda after: f"{target} is out; {len(after['voters'])} vote")


def _change(op: str, target: str, node: str | None, as_json: bool, done: Callable[[Any], str]) -> None:
    after = post(node, "/raft", {"op": op, "node": target})
    print_json(after) if as_json else say(done(after))


def _part(target: str, after: dict[str, Any]) -> str:
    """What a node does once it was added; one of the first release does not say which it was."""
    if "node" not in after:
        return f"{target} learns or votes"
    does = "votes" if after["node"] in after["voters"] else "learns, and votes once the number of voters stays odd"
    return f"{target} {does}"


@raft.command()
@data_dir_argument
@yes_option
@json_option
def recover(data_dir: Path, yes: bool, as_json: bool) -> None:
    """Go on from one node when most voters are gone for good.

    The state of this stopped node becomes the beginning of a new mesh. Without --yes: tell what the node has, to
    choose the one with the most, and what may be lost.
    """
    from meshnode.state.wal import disaster_recovery

    if not yes:
        standing = disaster_recovery.look(data_dir)
        print_json(asdict(standing)) if as_json else say(_tell(standing))
        raise MeshError("nothing was changed; add --yes on the one node that has the most")
    done = disaster_recovery.recover(data_dir)
    if as_json:
        print_json({**asdict(done.before), "mesh_id": done.mesh_id, "aside": str(done.aside)})
        return
    say(f"{data_dir} is the beginning of mesh {done.mesh_id}; the old state is kept in {done.aside}")
    say("start this node without --seed; then, on each other node, stopped: meshnode raft forget DATA-DIR --yes,")
    say("and start it with this node as its --seed")


@raft.command()
@data_dir_argument
@yes_option
@json_option
def forget(data_dir: Path, yes: bool, as_json: bool) -> None:
    """Let a stopped node leave its mesh behind and join another.

    It stays who it is, and its state is set aside. This is for the other nodes after `recover`, also for those that
    were taken for lost and came back.
    """
    from meshnode.state.wal import disaster_recovery

    if not yes:
        raise MeshError("nothing was changed; --yes sets this node's part of the mesh's state aside")
    aside = disaster_recovery.forget(data_dir)
    if as_json:
        print_json({"aside": str(aside) if aside is not None else None})
        return
    say(f"the old state is kept in {aside}" if aside is not None else "this node kept none of the mesh's state")
    say("start the node with --seed HOST:PORT of the mesh that it should join")


@raft.command()
@data_dir_argument
@yes_option
@json_option
def repair(data_dir: Path, yes: bool, as_json: bool) -> None:
    """Let a stopped node go on with what is whole of its log.

    This is for a node that votes alone. Where others vote, a node does so by itself when it starts, and learns from
    them what it lacks. Without --yes: tell what is lost.
    """
    from meshnode.state.wal import disaster_recovery

    loss = disaster_recovery.look_for_loss(data_dir)
    aside = disaster_recovery.accept_loss(data_dir) if yes and loss.reason is not None else None
    if as_json:
        print_json({**asdict(loss), "aside": str(aside) if aside is not None else None})
    elif loss.reason is None:
        say(f"nothing is lost: the log is whole up to its end, index {loss.last_index} of term {loss.last_term}")
    else:
        say(loss.reason)
        say(f"the log is whole up to index {loss.last_index} of term {loss.last_term}; all after that is lost")
    if aside is not None:
        if not as_json:
            say(f"the node's log ends there now; the damaged log is kept in {aside}")
    elif loss.reason is not None:
        start = "start it: it learns the rest from the other voters; or " if loss.others else ""
        raise MeshError(f"nothing was changed; {start}add --yes to go on without what is lost")


def _tell(standing: Standing) -> str:
    return (
        f"node {standing.node_id} of mesh {standing.mesh_id}: its log ends at index {standing.last_index} of term "
        f"{standing.last_term}; voters: {', '.join(standing.voters)}\n"
        "The node with the greatest term, and of those the greatest index, has the most: take that one.\n"
        "Lost is what the others agreed on and this node had not received; what it received and nobody confirmed "
        "becomes valid.\n"
        "The recovered mesh is a new one: nodes of the old one, should they come back, neither disturb nor join it."
    )
