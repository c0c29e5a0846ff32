"""Sends an app to other hosts, and tells of each what became of it."""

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
AT_ONCE_BYTES = 64 * 2**20  # on their way to all hosts together

#: One host's answer: {"host", "version", "programs", "added", "changed", "removed"}, or {"host", "error"}.
Told = dict[str, Any]


async def push(mesh: Mesh, files: Sequence[File], to: Sequence[str], tags: Mapping[str, str]) -> list[Told]:
    """Have hosts run this app from now on, and return what each says, sorted by name.

    to: names or ids; none: all that accept apps. tags: only hosts that have these. Raises InvalidInput or TooLarge for
    files that no host would take, and InvalidInput if there is no host.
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
    """Have hosts run the app again that ran before the present one; as `push`."""
    return await _each(mesh, to, tags, lambda member, _: mesh.request(member.node_id, GoBack(), timeout_s=TIMEOUT_S))


async def held_by_all(mesh: Mesh, members: Sequence[Member]) -> list[Told]:
    """{"host", "version", "sender", "at", "can_go_back"} of each of these members that accepts apps."""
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
        raise InvalidInput("no host that fits accepts apps; start hosts with --accept-apps DIR to allow it")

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
    """What each says, or why it doesn't."""

    async def ask(member: Member) -> Held | MeshError:
        try:
            return await mesh.request(member.node_id, AskHeld(files), timeout_s=ASK_S)
        except UnknownMethod:
            return InvalidInput("this host's release takes no apps; upgrade it")
        except MeshError as error:
            return error

    return list(zip(members, await asyncio.gather(*(ask(member) for member in members)), strict=True))
