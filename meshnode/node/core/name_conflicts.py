"""Distinguishes a restarted node from a second one with the same name, and reports the latter.

A node that restarts without its data directory has a new id, and gossip lists its predecessor as alive for some more
seconds. Whenever a member arrives under a name that is in use, its namesakes are therefore pinged. The name belongs to
the oldest that responds, and requests to it wait for that result.

They wait for at most 1 s beyond their timeout. Age is judged by the hosts' clocks, and a client never takes a name from
a running node.
"""

from __future__ import annotations

import asyncio

from meshnode.cluster.membership.channel_peers import PeerRequester
from meshnode.cluster.membership.messages import NO_LOAD, ChannelPing, Ping
from meshnode.core.logs import get_logger
from meshnode.errors import MeshError
from meshnode.mesh import Member
from meshnode.node.core.member_directory import MemberDirectory

log = get_logger("meshnode.members")

CHECK_S = 1.0  # the longest that a request waits
_RECHECK_S = 8.0  # timeout of later pings, to a member that may only be slow
_RETRY_DELAY_S = 0.25
_OLDEST_CHECKED = 3  # hundreds of clients may share one configuration


class NameConflicts:
    """Checks the shared names of a directory. `node_id` is this node's."""

    def __init__(self, node_id: str, directory: MemberDirectory, request: PeerRequester) -> None:
        self._node_id = node_id
        self._directory = directory
        self._request = request
        self._tasks: dict[str, asyncio.Task[None]] = {}  # by name
        self._is_closed = False
        directory.on_namesake = self._start_check

    def describe(self) -> dict[str, str]:
        """Return a message for each name that several running members use."""
        messages = {name: self.problem(name) for name in self._directory.shared_names()}
        return {name: message for name, message in messages.items() if message}

    def problem(self, name: str) -> str:
        """Describe the conflict over a name, or return "" if there is none."""
        directory = self._directory
        running = [one for one in directory.namesakes(name) if one.node_id not in directory.unresponsive]
        if len(running) < 2 or name in directory.name_checks:
            return ""
        return (
            f"{len(running)} running members have the name {name!r}; calls go to the oldest, {_label(running[0])}, "
            f"and not to {_label(running[-1])}; give each its own name"
        )

    async def close(self) -> None:
        """Stop checking, and release the requests that wait."""
        self._is_closed = True
        for name, task in self._tasks.items():
            task.cancel()
            self._directory.finish_check(name, {})
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _start_check(self, name: str) -> None:
        if self._is_closed:
            return
        if name in self._tasks:
            self._tasks[name].cancel()
        self._directory.name_checks.setdefault(name, asyncio.Event())
        self._tasks[name] = asyncio.create_task(self._check(name))

    async def _check(self, name: str) -> None:
        """Ping the members with this name until each has responded or is dead."""
        directory = self._directory
        members = directory.namesakes(name)
        del members[_OLDEST_CHECKED:-1]
        timeout_s = CHECK_S
        while True:
            responses = await asyncio.gather(*(self._responds(one, timeout_s) for one in members))
            directory.finish_check(name, dict(zip((one.node_id for one in members), responses, strict=True)))
            problem = self.problem(name)
            if problem and any(responses):
                log.warning(problem)
            await asyncio.sleep(_RETRY_DELAY_S)
            timeout_s = _RECHECK_S
            members = [one for one in directory.namesakes(name) if one.node_id in directory.unresponsive]
            if not members:
                del self._tasks[name]
                return

    async def _responds(self, member: Member, timeout_s: float) -> bool:
        if member.node_id == self._node_id:
            return True
        ping = Ping(0, member.node_id, self._node_id, NO_LOAD)
        try:
            ack = await self._request(member.node_id, ChannelPing(ping), timeout_s=timeout_s)
        except MeshError:
            return False
        return ack.source == member.node_id


def _label(member: Member) -> str:
    return member.node_id if member.outbound_only else f"{member.node_id} at {member.address}"
