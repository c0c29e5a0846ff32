"""Decides which releases start and end, and refuses the changes that would harm another app or a promoted program."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from consensus.machines.composite import Machine
from consensus.machines.releases import Release, Releases, Switch
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import InvalidInput
from meshnode.mesh import Member


def label(name: str) -> str:
    """Return how messages refer to an app."""
    return f"the app {name!r}" if name else "the unnamed app"


def hosts_of(release: Release, members: Iterable[Member]) -> list[Member]:
    """Return the hosts that are up and should run a release."""
    hosts = (one for one in members if one.accepts_apps and one.state in ("alive", "suspect"))
    return [one for one in hosts if release.is_for(one.name, one.tags)]


def replaced_by(releases: Releases, starting: Iterable[Release]) -> list[Release]:
    """Return the current releases that must end for these to start."""
    return [old for old in releases.current() if any(_replaces(new, old) for new in starting)]


def check_names(releases: Releases, release: Release) -> None:
    """Raise InvalidInput if a release has a program of another app."""
    for program in release.programs:
        owner = releases.of_program(program)
        if owner is not None and owner.name != release.name:
            advice = f"push with --name {owner.name}" if owner.name else "push without --name"
            raise InvalidInput(
                f"the program {program!r} belongs to {label(owner.name)}; rename it, or to replace that app, {advice}"
            )


def check_losses(machine: Machine, release: Release, members: Sequence[Member]) -> None:
    """Raise InvalidInput if a new release would end a promoted program, or a named one take a host's own program."""
    hosts = {one.node_id for one in hosts_of(release, members)}
    replaced = {program for one in replaced_by(machine.releases, [release]) for program in one.programs}
    staying: set[str] = set()
    for member in (one for one in members if one.state in ("alive", "suspect")):
        own = {program for program in member.programs if machine.releases.of_program(program) is None}
        if release.name and (taken := own.intersection(release.programs)):
            raise InvalidInput(
                f"the program {min(taken)!r} belongs to the app that {member.name} was started with; rename it, or "
                "add --force to take its calls over"
            )
        if member.node_id in hosts and not release.name:
            replaced |= own
        else:
            staying |= own
    lost = sorted(one for one in replaced - {*release.programs} - staying if machine.promotions.of(one).current)
    if lost:
        raise InvalidInput(
            f"this push would remove the promoted {', '.join(map(repr, lost))} of {label(release.name)}; to run it "
            "beside that app, add --name NAME with a new name, or else add --force"
        )


def stored_releases(releases: Releases, name: str) -> list[Release]:
    """Return an app's releases. The one that last started or ended comes first. Raises InvalidInput if it has none."""
    if found := [one for one in releases if one.name == name]:
        return found[::-1]
    if names := sorted({one.name for one in releases} - {""}):
        hint = did_you_mean(name, names, end=" ")
        raise InvalidInput(f"{label(name)} has no release; {hint}give --name one of: {', '.join(names)}")
    raise InvalidInput(f"{label(name)} has no release; see `meshnode app list`")


def last_change(releases: Releases, name: str, selected: Sequence[Member], members: Sequence[Member]) -> Release:
    """Return the release that a rollback ends, or starts again. selected: the hosts that the user gave, if any."""
    stored = stored_releases(releases, name)
    if not selected:
        return stored[0]
    release = next((one for one in stored if hosts_of(one, selected)), None)
    if release is None:
        raise InvalidInput(f"no release of {label(name)} is for these hosts; see `meshnode app list`")
    if others := [one.name for one in hosts_of(release, members) if one not in selected]:
        raise InvalidInput(
            f"release {release.number} is also for {others[0]}, and rolls back as a whole; leave out --on and --tag"
        )
    return release


def adoption(machine: Machine, local: Release, previous: Release | None, host: str) -> Switch | None:
    """Return the switch that makes a host's app a release, or None if the mesh knows better.

    local: an app of 0.9.0, or a release of a mesh that has lost its state, which stays on the hosts that have it.
    previous: its rollback target. Among the hosts' versions of an app, the newest wins, and a push wins over all.
    """
    releases = machine.releases
    if local.number and not all(one.is_adopted for one in releases):
        return None
    hosts = (host,) if local.hosts or local.number else ()
    release = replace(local, number=0, hosts=hosts, is_adopted=True, replaced=())
    known = [one for one in releases if one.name == release.name]
    same = next((one for one in known if one.code == release.code), None)
    if same is not None:
        return _widening(releases, same, release)
    if any(_replaces(one, release) and (one.at > release.at or not one.is_adopted) for one in known):
        return None
    ending = [one for one in replaced_by(releases, [release]) if one.is_adopted and one.at <= release.at]
    if any(releases.of_program(program) not in (None, *ending) for program in release.programs):
        return None
    if previous is None or ending:
        return Switch(releases.revision, (release,), tuple(one.number for one in ending), by=local.by, at=local.at)
    states = _versions_at(machine, release.programs, release.at)
    earlier = replace(previous, hosts=hosts, is_adopted=True, programs=release.programs, states=states)
    return Switch(releases.revision, (earlier, release), by=local.by, at=local.at)


def _widening(releases: Releases, adopted: Release, local: Release) -> Switch | None:
    """Extend an adopted release to one more host that has its files, and to the programs that it loads from them."""
    if not (adopted.is_adopted and adopted.is_current):
        return None
    free = [program for program in local.programs if releases.of_program(program) is None]
    wider = replace(adopted, programs=tuple(sorted([*adopted.programs, *free])))
    if adopted.hosts:
        hosts = tuple(sorted({*adopted.hosts, *local.hosts})) if local.hosts else ()
        wider = replace(wider, hosts=hosts, tags=local.tags)
    return None if wider == adopted else Switch(releases.revision, (wider,), by=local.by, at=local.at)


def _versions_at(machine: Machine, programs: Iterable[str], at: float) -> dict[str, int]:
    """Return the versions that were promoted at a time, except version 0."""
    numbers = {}
    for program in programs:
        earlier = [entry.version for entry in machine.promotions.of(program).history if entry.at <= at]
        if earlier and earlier[-1]:
            numbers[program] = earlier[-1]
    return numbers


def _replaces(new: Release, old: Release) -> bool:
    """Return whether two releases of an app cannot both be current. They can for other hosts and other programs."""
    if new.name != old.name:
        return False
    has_its_hosts = not new.hosts or (bool(old.hosts) and {*old.hosts} <= {*new.hosts})
    is_covered = has_its_hosts and new.tags.items() <= old.tags.items()
    return is_covered or not {*new.programs}.isdisjoint(old.programs)
