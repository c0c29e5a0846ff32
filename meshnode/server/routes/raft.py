"""Raft administration: `POST /raft` transfers leadership, adds a learner or removes a node.

Any node accepts the request and forwards it to the leader.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Literal

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.cluster.absent_servers import discard_absent_server, list_absent_servers
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import InvalidInput, NoLeader
from meshnode.gateway.http.request_body import parse_body
from meshnode.mesh import Member
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of
from meshnode.state.replication.messages import RaftAdminRequest

MAX_BODY_BYTES = 4096


class RaftChangeBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /raft. `node` is a name, an id, or the 12 characters of an id that `members` shows."""

    op: Literal["transfer", "add", "remove"]
    node: str


async def change_configuration(request: Request) -> Response:
    """Apply the change and return the resulting Raft configuration.

    With `?wait`, a removal also waits until the node's runs have been copied to other hosts.
    """
    node = node_of(request)
    body = await parse_body(request, RaftChangeBody, MAX_BODY_BYTES)
    status = node.status()
    members = {one.node_id: one for one in node.members()}
    for one in status.get("votes", ()):  # names voters that the member list has forgotten
        members.setdefault(one["node_id"], Member(name=one["name"], node_id=one["node_id"], state="dead", address=""))
    replicas = [*(status["voters"] or ()), *(status["learners"] or ())]
    copies = node.detached.redundancy.census if body.op == "remove" and "wait" in request.query_params else None
    if copies is not None and copies.holders() <= members.keys():  # so no run depends on a forgotten server
        for name in await list_absent_servers(node.mesh) - {one.name for one in members.values()}:
            members[name] = Member(name=name, node_id=name, state="left", address="")
    absent = () if copies is None else absent_nodes(members.values(), copies.holders())
    target = resolve_target(body, members.values(), replicas, absent)
    leader = status["leader"]
    if leader is None:
        raise NoLeader("no leader is known; retry", retry_after_s=1.0)
    if target in replicas or target not in absent:
        await node.mesh.request(leader, RaftAdminRequest(body.op, target), timeout_s=10.0)
    if copies is not None:
        await copies.wait_until_replaced(target)
    if body.op == "remove" and target in members:
        await discard_absent_server(node.mesh, members[target].name)
    status = node.status()
    shown = ("leader", "term", "voters", "learners", "durability")
    return json_response({key: status.get(key) for key in shown} | {"node": target})


def absent_nodes(members: Collection[Member], holders: Collection[str]) -> Collection[str]:
    """Return the id of one stopped node for each name that no live node has, preferring one that still holds runs."""
    in_use = {one.name for one in members if one.state not in ("dead", "left")}
    stopped = (one for one in members if one.role == "node" and one.name not in in_use)
    return {one.name: one.node_id for one in sorted(stopped, key=lambda one: one.node_id in holders)}.values()


def resolve_target(
    change: RaftChangeBody, members: Iterable[Member], raft_ids: Collection[str], absent: Collection[str] = ()
) -> str:
    """Resolve a change's target to a node id, given the known voter and learner ids.

    absent: stopped nodes that can be removed although they are neither.
    If names collide, removal prefers the dead node and other operations the live one. Raises InvalidInput.
    """
    known = list(members)
    matches = [one for one in known if change.node in (one.name, one.node_id, one.node_id[:12])]
    if not matches and change.node not in raft_ids:
        names = ", ".join(sorted({one.name for one in known if one.role == "node"}))
        hint = did_you_mean(change.node, (one.name for one in known if one.role == "node"), end=" ")
        raise InvalidInput(f"no node is called {change.node!r}, so nothing was changed; {hint}known nodes: {names}")
    wanted = [one for one in matches if (one.state == "alive") == (change.op != "remove")]
    ids = [one.node_id for one in wanted or matches] or [change.node]
    if change.op == "remove" and raft_ids:
        ids = [one for one in ids if one in raft_ids] or [one for one in ids if one in absent]
        ids = ids or [one.node_id for one in matches if one.node_id in raft_ids]  # the leader explains that it is alive
        if not ids:
            raise InvalidInput(
                f"{change.node} is neither a voter nor a learner, so nothing was changed; a dead node leaves the "
                "member list after a day"
            )
    if len(ids) > 1:
        raise InvalidInput(f"{len(ids)} nodes are called {change.node!r}; specify one by its id: {', '.join(ids)}")
    return ids[0]


ROUTES = [Route("/raft", change_configuration, methods=["POST"])]
