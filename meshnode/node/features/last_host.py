"""Finds the programs and models that depend on this host alone, and the released programs that have no host."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from meshnode.errors import Unreachable
from meshnode.mesh import Mesh
from meshnode.models.routing.advertisements import GetOffers
from meshnode.workers.deploy.rules import hosts_of

MAX_NAMED = 5


async def refuse_if_last_host(mesh: Mesh, programs: Iterable[str], models: Iterable[str]) -> None:
    """Raise Unreachable if a mesh that goes on would lose one of this node's programs or models when it retires."""
    me = mesh.me
    others = [one for one in mesh.members() if one.node_id != me.node_id and not one.retiring]
    if not any(one.role == "node" for one in others):
        return
    staying = [one for one in others if one.state == "alive"]
    lost = []
    for program in programs:
        release = mesh.state.machine.releases.of_program(program)
        if release is not None and not hosts_of(release, [me]):
            continue  # this node gets none of its calls
        if not any(program in one.programs for one in (staying if release is None else hosts_of(release, staying))):
            lost.append(f"the program {program!r}")
    ids = {one.node_id for one in staying}
    known = await mesh.request(me.node_id, GetOffers())
    offered = {offer.model for node in known if node.node_id in ids for offer in node.offers if offer.state != "gone"}
    lost += [f"the model {model!r}" for model in sorted(models) if model not in offered]
    if lost:
        raise Unreachable(f"{me.name} is the last host of {_some(lost)}; start another host first, or add --force")


def unserved_programs(mesh: Mesh) -> str:
    """Describe the released programs that no host runs; empty if there are none."""
    problems = []
    for release in mesh.state.machine.releases.current():
        offered = frozenset[str]().union(*(one.programs for one in hosts_of(release, mesh.members())))
        if missing := [repr(one) for one in release.programs if one not in offered]:
            problems.append(f"no host runs {_some(missing)} of release {release.number}")
    return f"{'; '.join(problems)}; see `meshnode app list`" if problems else ""


def _some(names: Collection[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join([*names][:MAX_NAMED]) + more
