"""Chooses the search version of a new run; see `search_versions`."""

from __future__ import annotations

from meshnode.core.run_warnings import warn
from meshnode.errors import InvalidInput
from meshnode.mesh import Member, Mesh
from meshnode.optimization.search_versions import RULES
from meshnode.programs.nearest_demos import NEAREST_FORMAT
from meshnode.programs.tasks.run_context import SEARCH_VERSION_KEY, current_run

SAMPLING_LEVEL = 2  # the protocol level from which a node can take over a run of search version 5
TEACHER_LEVEL = 3  # the one from which it knows search version 6
LABELS_LEVEL = 4  # the one from which it knows search version 7
OWN_TEACHER_LEVEL = 4  # the one from which it knows a user's teacher, and a selection's splits and base
OLDER_JOB_VERSION = 5  # the search version of 0.7.0, whose jobs did not store it


def nodes_of(mesh: Mesh) -> list[Member]:
    """Return the members that may validate a round or take a run over."""
    return [one for one in mesh.members() if one.role == "node" and one.state != "left"]


def older_nodes(mesh: Mesh, level: int) -> list[str]:
    """Return the names of the nodes below a protocol level."""
    return sorted(one.name for one in nodes_of(mesh) if one.protocol_level < level)


def require_upgraded(mesh: Mesh, feature: str) -> None:
    """Raise InvalidInput if a node would ignore a feature of `OWN_TEACHER_LEVEL`."""
    older = older_nodes(mesh, OWN_TEACHER_LEVEL)
    if older:
        raise InvalidInput(f"earlier releases cannot search with {feature}; upgrade {', '.join(older)}")


def version_of_nodes(mesh: Mesh, newest: int) -> int:
    """Return the newest version that every node knows, up to `newest`."""
    return min([newest, *map(_newest_version_of, nodes_of(mesh))])


async def version_of_job(newest: int, oldest: int) -> int:
    """Return the version that the enclosing job started with, so that its responses replay; without one, `newest`."""
    job_sizes = current_run().job_sizes
    if job_sizes is None:
        return newest
    started_with: int = await job_sizes(SEARCH_VERSION_KEY, OLDER_JOB_VERSION) or newest
    return min(newest, max(oldest, started_with))


def warn_of_earlier_rules(version: int) -> None:
    """Warn if a search for demos has a version that untidy data misleads."""
    if RULES[version].follows_labels:
        return
    remedy = "upgrade all nodes"
    if current_run().job_sizes is not None:
        remedy += ", and start a new job that reuses no older one"
    warn(
        "the demos are chosen as in an earlier release, which unused columns, rare labels and near-copies can "
        f"mislead; {remedy}"
    )


def _newest_version_of(node: Member) -> int:
    if node.format < NEAREST_FORMAT:
        return 3 if node.splits_by_inputs else 2
    levels = {7: LABELS_LEVEL, 6: TEACHER_LEVEL, 5: SAMPLING_LEVEL}
    return next((version for version, level in levels.items() if node.protocol_level >= level), 4)
