"""An index of mesh members by id and name, updated from membership changes."""

from __future__ import annotations

import asyncio
import math
import time
from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Callable, Mapping
from itertools import islice
from weakref import WeakSet

from meshnode.core.runtime.lifetime import Lifetime
from meshnode.core.runtime.streams import Stream
from meshnode.core.text.suggestions import MAX_COMPARED, did_you_mean
from meshnode.errors import Unreachable
from meshnode.mesh import Member, MemberChange

MAX_CHANGES_PER_MEMBER = 8  # buffered changes per member


class MemberWatch(Stream[MemberChange]):
    """An ordered stream of membership changes, which ends when it is closed or garbage-collected.

    The buffer is bounded per member: updates without a state change are coalesced, and only the latest state changes
    are retained, starting from the state the reader last saw. A member that is added and removed unread is omitted.
    """

    _subject = "the membership watch"

    def __init__(self) -> None:
        self._waiting: OrderedDict[int, MemberChange] = OrderedDict()  # in the order in which they came
        self._of: dict[str, list[int]] = {}  # pending sequence numbers by member, oldest first
        self._numbers = 0
        self._news = asyncio.Event()
        self._is_closed = False

    def close(self) -> None:
        """Stop watching. Queued changes can still be read, and then the iteration ends."""
        self._is_closed = True
        self._news.set()

    def put(self, change: MemberChange) -> None:
        """Queue a change."""
        if self._is_closed:
            return
        member = change.member
        self._numbers = number = self._numbers + 1
        own = self._of.get(member.node_id)
        if own is None:
            self._of[member.node_id] = [number]
        elif change.before == member.state:
            self._waiting[own[-1]] = MemberChange(member, self._waiting[own[-1]].before)
            return
        else:
            own.append(number)
            if len(own) > MAX_CHANGES_PER_MEMBER:
                oldest = self._waiting.pop(own.pop(0))
                self._waiting[own[0]] = MemberChange(self._waiting[own[0]].member, oldest.before)
        self._waiting[number] = change
        self._news.set()

    def forget(self, node_id: str) -> None:
        """Drop a removed member's changes if the reader has never seen it."""
        own = self._of.get(node_id)
        if own and self._waiting[own[0]].before is None:
            for number in self._of.pop(node_id):
                del self._waiting[number]

    async def __anext__(self) -> MemberChange:
        """Wait for the next change."""
        while not self._waiting:
            if self._is_closed:
                raise StopAsyncIteration
            self._news.clear()
            await self._news.wait()
        _, change = self._waiting.popitem(last=False)
        own = self._of[change.member.node_id]
        if len(own) == 1:
            del self._of[change.member.node_id]
        else:
            del own[0]
        return change


class MemberDirectory:
    """Members by id and name. A shared name resolves to the oldest member that runs; see `name_conflicts`."""

    def __init__(self) -> None:
        self._by_id: dict[str, Member] = {}
        self.has: Callable[[str], bool] = self._by_id.__contains__  # whether this is the id of a member
        self._by_name: dict[str, dict[str, Member]] = {}
        self._sorted: list[tuple[str, str]] = []  # (name, id), kept sorted because listing is frequent
        self._watches: WeakSet[MemberWatch] = WeakSet()
        self._followers: dict[str, list[Callable[[str | None], None]]] = {}  # by name
        self.lifetime = Lifetime()  # of the watches; it outlasts the components that read them
        self._gone_at: dict[str, float] = {}  # monotonic time of each observed departure
        self.on_namesake: Callable[[str], None] = lambda _: None  # a member has arrived under a name that is in use
        self.name_checks: dict[str, asyncio.Event] = {}  # the shared names whose members are being pinged
        self.unresponsive: set[str] = set()  # the ids of those that did not respond
        self.refused: Mapping[str, str] = {}  # why a member that runs counts as dead, by id

    def apply(self, change: MemberChange) -> None:
        """Apply a membership change and notify watchers."""
        member = change.member
        known = self._by_id.get(member.node_id)
        if known is None or known.name != member.name:
            self._unname(member.node_id)
            insort(self._sorted, (member.name, member.node_id))
        self._by_id[member.node_id] = member
        if member.state in ("alive", "suspect"):
            self._gone_at.pop(member.node_id, None)
        elif change.before in ("alive", "suspect"):
            self._gone_at[member.node_id] = time.monotonic()
        self._by_name.setdefault(member.name, {})[member.node_id] = member
        if known is None or known.started != member.started or not _is_live(known):
            self.unresponsive.discard(member.node_id)
            if _is_live(member) and len(self.namesakes(member.name)) > 1:
                self.on_namesake(member.name)
        if known is not None and known.name != member.name:
            self._notify_followers(known.name)
        self._notify_followers(member.name)
        for watch in list(self._watches):
            watch.put(change)

    def forget(self, node_id: str) -> None:
        """Remove an expired member."""
        self._unname(node_id)
        if (known := self._by_id.pop(node_id, None)) is not None:
            self._notify_followers(known.name)
        self._gone_at.pop(node_id, None)
        self.unresponsive.discard(node_id)
        for watch in list(self._watches):
            watch.forget(node_id)

    def get(self, node_id: str) -> Member | None:
        """The member with this id."""
        return self._by_id.get(node_id)

    def resolve(self, peer: str) -> str:
        """Resolve a node id or name to a node id. Raises Unreachable."""
        if peer in self._by_id:
            return peer
        holders = self._by_name.get(peer)
        if not holders:
            hint = did_you_mean(peer, islice(self._by_name, MAX_COMPARED), end=" ")
            raise Unreachable(f"no member is named {peer!r}; {hint}`meshnode members` lists them")
        if len(holders) == 1:
            return next(iter(holders))
        namesakes = self.namesakes(peer)
        if namesakes:
            return min(namesakes, key=lambda member: member.node_id in self.unresponsive).node_id
        best = min(holders.values(), key=lambda member: (member.state == "dead", -member.incarnation))
        return best.node_id

    async def resolve_checked(self, peer: str) -> str:
        """Like `resolve`, but first wait for a check of that name, if one is in progress."""
        if peer in self.name_checks:
            await self.name_checks[peer].wait()
        return self.resolve(peer)

    def namesakes(self, name: str) -> list[Member]:
        """Return the live members that compete for a name, oldest first.

        Clients do not compete with nodes, and a member whose address a newer one has taken cannot be running.
        """
        live = [member for member in self._by_name.get(name, {}).values() if _is_live(member)]
        rivals = [member for member in live if member.role == "node"] or live
        rivals.sort(key=lambda member: (member.started, member.node_id))
        newest_at = {member.address: member for member in rivals}
        return [member for member in rivals if newest_at[member.address] is member]

    def shared_names(self) -> list[str]:
        """Return the names that several members have, in any state."""
        return [name for name, holders in self._by_name.items() if len(holders) > 1]

    def finish_check(self, name: str, responses: Mapping[str, bool]) -> None:
        """Record whether members with this name have responded, by id, and release the requests that wait."""
        self.unresponsive.difference_update(responses)
        self.unresponsive.update(node_id for node_id, has_responded in responses.items() if not has_responded)
        if name in self.name_checks:
            self.name_checks.pop(name).set()
        self._notify_followers(name)

    def follow(self, peer: str, listener: Callable[[str | None], None]) -> Callable[[], None]:
        """Call `listener` with `resolve(peer)`, now and whenever that may have changed; with None if the name is free.

        Return a function that stops following. Raises Unreachable.
        """
        listener(self.resolve(peer))
        self._followers.setdefault(peer, []).append(listener)

        def stop() -> None:
            self._followers[peer].remove(listener)
            if not self._followers[peer]:
                del self._followers[peer]

        return stop

    def dead_for_s(self, node_id: str) -> float:
        """See `Mesh.dead_for_s`."""
        member = self._by_id.get(node_id)
        if member is None or member.state == "left":
            return math.inf
        return 0.0 if _is_live(member) else time.monotonic() - self._gone_at.get(node_id, -math.inf)

    def raise_if_gone(self, node_id: str) -> None:
        """Raise a descriptive Unreachable if the member is dead or has left."""
        member = self._by_id.get(node_id)
        if member is None or member.state in ("alive", "suspect"):
            return
        if node_id in self.refused:
            raise Unreachable(self.refused[node_id]) from None
        at = self._gone_at.get(node_id)
        when = "" if at is None else f" {time.monotonic() - at:.0f} s ago"
        what = "died" if member.state == "dead" else "left the mesh"
        raise Unreachable(f"{member.name} {what}{when}; start it again, or call another node") from None

    def members(self) -> list[Member]:
        """Return all members, sorted by name and id."""
        return [self._by_id[node_id] for _, node_id in self._sorted]

    def watch(self) -> MemberWatch:
        """Return a stream of future changes; see `MemberWatch` for buffering."""
        watch = self.lifetime.attach(MemberWatch())
        self._watches.add(watch)
        return watch

    def _notify_followers(self, name: str) -> None:
        for listener in self._followers.get(name, ()):
            listener(self.resolve(name) if name in self._by_name else None)

    def _unname(self, node_id: str) -> None:
        known = self._by_id.get(node_id)
        if known is not None:
            holders = self._by_name[known.name]
            del holders[node_id]
            if not holders:
                del self._by_name[known.name]
            del self._sorted[bisect_left(self._sorted, (known.name, node_id))]


def _is_live(member: Member) -> bool:
    return member.state in ("alive", "suspect")
