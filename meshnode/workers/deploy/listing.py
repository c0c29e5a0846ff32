"""Describes the releases, with their states and the hosts that run them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from consensus.machines.releases import Release, Releases
from meshnode.core.fan_out import request_all
from meshnode.evaluation.promoted_state import await_known
from meshnode.mesh import Mesh
from meshnode.workers.deploy.messages import Hosted, ListHosted
from meshnode.workers.deploy.pinning import STATUS_TIMEOUT_S


async def list_releases(mesh: Mesh) -> list[dict[str, Any]]:
    """Return the retained releases, newest first. Raises NoLeader if the shared state is unknown."""
    await await_known(mesh)
    await mesh.state.freshness.require_known()
    names = {one.node_id: one.name for one in mesh.members() if one.accepts_apps and one.state == "alive"}
    replies = (await request_all(mesh, names, ListHosted(), timeout_s=STATUS_TIMEOUT_S)).replies
    hosted = {names[host]: apps for host, apps in replies.items()}
    releases = mesh.state.machine.releases
    return [_describe(releases, one, hosted) for one in sorted(releases, key=lambda one: -one.number)]


def _describe(releases: Releases, release: Release, hosted: Mapping[str, Sequence[Hosted]]) -> dict[str, Any]:
    apps = {}
    if release.is_current:
        wanted = (release.name, release.code)
        apps = {host: one for host, listed in hosted.items() for one in listed if (one.name, one.code) == wanted}
    programs = {}
    for program in release.programs:
        version = releases.version_in(release, program)
        programs[program] = {"version": version.number if version else 0, "source": version.source if version else ""}
    return {
        "release": release.number,
        "name": release.name,
        "current": release.is_current,
        "by": release.by,
        "at": release.at,
        "files": release.code.files,
        "version": release.version,
        "packages": release.packages,
        "programs": programs,
        "to": release.hosts,
        "tags": release.tags,
        "hosts": [host for host, one in apps.items() if one.working.intersection(release.programs)],
        "problems": {host: one.problem for host, one in apps.items() if one.problem},
    }
