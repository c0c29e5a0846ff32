"""Pushes an app to other hosts and reports the result for each."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import msgspec

from meshnode.errors import InvalidInput, MeshError, UnknownMethod
from meshnode.mesh import Member, Mesh
from meshnode.workers.deploy.bundle import File, check
from meshnode.workers.deploy.receiver import NOT_ACCEPTING, AskHeld, GoBack, Held, TakeApp, Taken
from meshnode.workers.deploy.reload import TIMEOUT_S

ASK_S = 10.0
AT_ONCE_BYTES = 64 * 2**20  # in flight across all hosts

#: One host's answer: {"host", "version", "programs", "added", "changed", "removed"}, or {"host", "error"}.
Told = dict[str, Any]


async def push(mesh: Mesh, files: Sequence[File], to: Sequence[str], tags: Mapping[str, str]) -> list[Told]:
    """Deploy an app and return each host's result, sorted by name.

    to: names or ids; empty means all hosts that accept apps. tags: required host tags. Raises InvalidInput or TooLarge
    for invalid files, and InvalidInput if no host matches.
    """
    check(files)
    at_once = asyncio.Semaphore(max(1, AT_ONCE_BYTES // max(1, sum(one.size for one in files))))

    async def send(member: Member, held: Held) -> Taken:
        known = held.digests
        lacking = [
            one if known.get(one.path) != one.digest else msgspec.structs.replace(one, data=None) for one in files
        ]
        async with at_once:
            return await mesh.request(member.node_id, TakeApp(lacking), timeout_s=TIMEOUT_S)

    return await _each(mesh, to, tags, send)


async def go_back(mesh: Mesh, to: Sequence[str], tags: Mapping[str, str]) -> list[Told]:
    """Roll hosts back to their previous app. Arguments and results are as for `push`."""
    return await _each(mesh, to, tags, lambda member, _: mesh.request(member.node_id, GoBack(), timeout_s=TIMEOUT_S))


async def held_by_all(mesh: Mesh, members: Sequence[Member]) -> list[Told]:
    """Return the deployment status of each member that accepts apps."""
    hosts = await _ask_all(mesh, [one for one in members if one.state == "alive"], files=False)
    return [
        {
            "host": member.name,
            "version": member.app,
            "sender": held.current.sender if held.current else None,
            "at": held.current.at if held.current else None,
            "can_go_back": held.previous is not None,
        }
        for member, held in hosts
        if isinstance(held, Held) and held.accepts
    ]


async def _each(
    mesh: Mesh, to: Sequence[str], tags: Mapping[str, str], ask: Callable[[Member, Held], Awaitable[Taken]]
) -> list[Told]:
    living = [one for one in mesh.members() if one.state == "alive"]
    for name in to:
        if not any(name in (one.name, one.node_id) for one in living):
            raise InvalidInput(f"no host {name!r} is alive in this mesh; `meshnode members` lists them")
    chosen = [one for one in living if not to or one.name in to or one.node_id in to]
    hosts = await _ask_all(mesh, [one for one in chosen if tags.items() <= one.tags.items()], files=True)
    if not to:
        hosts = [(member, held) for member, held in hosts if isinstance(held, Held) and held.accepts]
    if not hosts:
        raise InvalidInput("no matching host accepts apps; start hosts with --accept-apps DIR to allow it")

    async def told(member: Member, held: Held | MeshError) -> Told:
        try:
            if isinstance(held, MeshError):
                raise held
            if not held.accepts:
                raise InvalidInput(NOT_ACCEPTING)
            taken = await ask(member, held)
        except MeshError as error:
            return {"host": member.name, "error": str(error)}
        changes = msgspec.structs.asdict(taken.changes)
        return {"host": member.name, "version": taken.version, "programs": taken.programs, **changes}

    return await asyncio.gather(*(told(member, held) for member, held in hosts))


async def _ask_all(mesh: Mesh, members: Sequence[Member], *, files: bool) -> list[tuple[Member, Held | MeshError]]:
    """Fetch each member's deployment status, or the error that prevented it."""

    async def ask(member: Member) -> Held | MeshError:
        try:
            return await mesh.request(member.node_id, AskHeld(files), timeout_s=ASK_S)
        except UnknownMethod:
            return InvalidInput("this host's release does not support app push; upgrade it")
        except MeshError as error:
            return error

    return list(zip(members, await asyncio.gather(*(ask(member) for member in members)), strict=True))
