"""Program names that do not fit a membership record.

A record carries the names that fit. If some are missing, it also has the digest of the whole list, and each peer
fetches that list once.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, ClassVar

from msgspec.structs import replace

from meshnode.cluster.membership.channel_peers import PeerRequester
from meshnode.cluster.membership.messages import METADATA_BYTES, RECORD_BYTES, Alive, Record, encode, metadata_bytes
from meshnode.cluster.membership.release_info import PROGRAMS_TAG
from meshnode.core.backoff import backoff_delay
from meshnode.errors import MeshError
from meshnode.mesh import ChannelName, Member, MemberChange, Request

_FETCH_S = 5.0
_SPARE_BYTES = 96  # for the digest, a longer release tag and other addresses


class GetPrograms(Request[list[str]], array_like=True, frozen=True):
    """Request for the names of all programs that a member offers."""

    command: ClassVar[str] = "mesh.membership.programs"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = list[str]


def digest_of(programs: Iterable[str]) -> str:
    """Identify a set of names."""
    return hashlib.blake2b(ascii(sorted(programs)).encode(), digest_size=8).hexdigest()


class ProgramLists:
    """Passes membership changes on to `changed`, with each member's whole list as soon as that is known."""

    def __init__(self, request: PeerRequester, changed: Callable[[MemberChange], None]) -> None:
        self._request = request
        self._changed = changed
        self.own: list[str] = []
        self._own_digest = ""
        self._lists: dict[str, frozenset[str]] = {}  # by digest
        self._partial: dict[str, tuple[str, Member]] = {}  # the digest and view of live members that have one
        self._fetching: dict[str, asyncio.Task[None]] = {}  # by node id

    def offer(self, record: Record, programs: Iterable[str]) -> dict[str, Any]:
        """Set this node's programs, and return the `programs` and `tags` of its record."""
        self.own = sorted(programs)
        tags = {name: value for name, value in record.tags.items() if name != PROGRAMS_TAG}
        fitting: tuple[str, ...] = ()
        for name in self.own:
            more = (*fitting, name)
            size = len(encode(Alive(replace(record, tags=tags, programs=more))))
            if metadata_bytes(tags, more) > METADATA_BYTES or size > RECORD_BYTES - _SPARE_BYTES:
                self._own_digest = tags[PROGRAMS_TAG] = digest_of(self.own)
                self._store(self.own)
                break
            fitting = more
        return {"programs": fitting, "tags": tags}

    def publish(self, change: MemberChange, record: Record | None) -> None:
        """Pass a change on. While a new list is being fetched, the member keeps its previous programs too."""
        member = change.member
        _, previous = self._partial.pop(member.node_id, ("", member))
        if record is not None and (digest := record.tags.get(PROGRAMS_TAG)):
            member = replace(member, programs=self._lists.get(digest) or member.programs | previous.programs)
            change = MemberChange(member, change.before)
            if member.state in ("alive", "suspect"):
                self._partial[member.node_id] = digest, member
                if digest not in self._lists and member.node_id not in self._fetching:
                    self._fetching[member.node_id] = asyncio.create_task(self._fetch(member.node_id))
        self._changed(change)

    async def wait(self) -> None:
        """Wait briefly for the lists that are being fetched."""
        if self._fetching:
            await asyncio.wait(self._fetching.values(), timeout=_FETCH_S)

    async def close(self) -> None:
        """Stop fetching."""
        for task in self._fetching.values():
            task.cancel()
        await self.wait()

    async def _fetch(self, node_id: str) -> None:
        delay_s = 0.0
        try:
            while node_id in self._partial:
                digest, member = self._partial[node_id]
                if digest in self._lists:
                    member = replace(member, programs=self._lists[digest])
                    self._partial[node_id] = digest, member
                    self._changed(MemberChange(member, member.state))
                    return
                await asyncio.sleep(delay_s)
                delay_s = backoff_delay(delay_s, _FETCH_S, minimum=0.1)
                with suppress(MeshError):  # retried for as long as the member lives
                    self._store(await self._request(node_id, GetPrograms(), timeout_s=_FETCH_S))
        finally:
            del self._fetching[node_id]

    def _store(self, programs: list[str]) -> None:
        in_use = {self._own_digest, *(digest for digest, _ in self._partial.values())}
        self._lists = {digest: names for digest, names in self._lists.items() if digest in in_use}
        self._lists[digest_of(programs)] = frozenset(programs)
