"""Finds the programs and models that depend on this host alone, and the released programs that have no host."""

from __future__ import annotations

from collections.abc import Iterable

from meshnode.core.config.vendors import may_be_offered
from meshnode.core.fan_out import request_all
from meshnode.core.text.counts import abbreviated
from meshnode.errors import Unreachable
from meshnode.mesh import Member, Mesh
from meshnode.models.routing.advertisements import GetOffers
from meshnode.workers.deploy.messages import ListUnbuilt
from meshnode.workers.deploy.rules import hosts_of

TIMEOUT_S = 3.0


async def refuse_if_last_host(mesh: Mesh, models: Iterable[str]) -> None:
    """Raise Unreachable if a mesh that goes on would lose one of this node's programs or models when it retires."""
    me = mesh.me
    others = [one for one in mesh.members() if one.node_id != me.node_id and not one.retiring]
    if not any(one.role == "node" for one in others):
        return
    staying = [one for one in others if one.state == "alive"]
    peers = [one.node_id for one in staying if one.programs]
    unbuilt = (await request_all(mesh, [me.node_id, *peers], ListUnbuilt(), timeout_s=TIMEOUT_S)).replies

    def has_host(program: str, members: list[Member]) -> bool:
        release = mesh.state.machine.releases.of_program(program)
        hosts = members if release is None else hosts_of(release, members)
        return any(program in one.programs and program not in unbuilt.get(one.node_id, ()) for one in hosts)

    only_here = [one for one in sorted(me.programs) if has_host(one, [me]) and not has_host(one, staying)]
    lost = [f"the program {program!r}" for program in only_here]
    ids = {one.node_id for one in staying}
    known = await mesh.request(me.node_id, GetOffers())
    offered = {offer.model for node in known if node.node_id in ids for offer in node.offers if offer.state != "gone"}
    lost += [f"the model {model!r}" for model in sorted(models) if not may_be_offered(model, offered)]
    if lost:
        raise Unreachable(
            f"{me.name} is the last host of {abbreviated(lost)}; start another host first, or add --force"
        )


def unserved_programs(mesh: Mesh) -> str:
    """Describe the released programs that no host runs; empty if there are none."""
    problems = []
    for release in mesh.state.machine.releases.current():
        offered = frozenset[str]().union(*(one.programs for one in hosts_of(release, mesh.members())))
        if missing := [repr(one) for one in release.programs if one not in offered]:
            problems.append(f"no host runs {abbreviated(missing)} of release {release.number}")
    return f"{'; '.join(problems)}; see `meshnode app list`" if problems else ""
