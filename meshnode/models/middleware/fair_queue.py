"""Decides which waiting request gets an endpoint's next free slot. No I/O.

Requests are grouped into flows, one for each caller. The next slot goes to:

1. an interactive flow, if one is waiting: one that belongs to no run and has few requests outstanding;
2. among those, or else among all, the user who holds the fewest slots, and that user's flow with the fewest;
3. on a tie, the one that has waited longest for its turn.

Counting slots rather than turns keeps long requests from crowding out short ones. Batch work is never starved: it gets
a slot after every `MAX_INTERACTIVE_STREAK` that went to interactive flows while it waited.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from meshnode.models.request_types import Call

MAX_INTERACTIVE_REQUESTS = 4  # running or waiting; a chat UI sends a few at once
MAX_INTERACTIVE_STREAK = 8


class Flow(NamedTuple):
    """Identifies the requests of one caller. `stream` separates a person's chat from a script that has the same key."""

    user: str = ""
    run: str = ""
    program: str = ""
    node: str = ""
    stream: bool = False


def flow_of(call: Call) -> Flow:
    """Return a request's flow."""
    origin = call.origin
    return Flow(origin.user.lower(), origin.run, origin.program, origin.node, call.stream)


class FairQueue[T]:
    """The running and waiting requests of one endpoint, by flow."""

    def __init__(self) -> None:
        self._running: dict[Flow, int] = {}
        self._running_by_user: dict[str, int] = {}
        self._waiting: dict[Flow, OrderedDict[T, None]] = {}  # in the order of their turns
        self._user_turns: dict[str, int] = {}  # of users with waiting requests
        self._turn = 0
        self._streak = 0
        self.size = 0  # waiting requests

    def start(self, flow: Flow) -> None:
        """Record that a flow has taken a slot."""
        self._running[flow] = self._running.get(flow, 0) + 1
        self._running_by_user[flow.user] = self._running_by_user.get(flow.user, 0) + 1

    def finish(self, flow: Flow) -> None:
        """Record that a flow has released a slot."""
        _decrement(self._running, flow)
        _decrement(self._running_by_user, flow.user)

    def push(self, flow: Flow, item: T, *, first: bool = False) -> None:
        """Add a request at the end of its flow, or at the front."""
        waiting = self._waiting.setdefault(flow, OrderedDict())
        waiting[item] = None
        waiting.move_to_end(item, last=not first)
        self._turn += 1
        self._user_turns.setdefault(flow.user, self._turn)
        self.size += 1

    def pop(self) -> tuple[Flow, T]:
        """Remove and return the request that gets the next slot. The queue must not be empty."""
        flows = list(self._waiting)
        interactive = [flow for flow in flows if self._is_interactive(flow)]
        if not 0 < len(interactive) < len(flows):
            self._streak = 0
        elif self._streak < MAX_INTERACTIVE_STREAK:
            flows, self._streak = interactive, self._streak + 1
        else:
            flows, self._streak = [flow for flow in flows if not self._is_interactive(flow)], 0
        flow = min(flows, key=self._rank)
        waiting = self._waiting[flow] = self._waiting.pop(flow)
        self._turn += 1
        self._user_turns[flow.user] = self._turn
        item = next(iter(waiting))
        self.remove(flow, item)
        return flow, item

    def remove(self, flow: Flow, item: T) -> None:
        """Remove a request if it is still waiting."""
        waiting = self._waiting.get(flow)
        if waiting is None or item not in waiting:
            return
        del waiting[item]
        self.size -= 1
        if not waiting:
            del self._waiting[flow]
            if all(other.user != flow.user for other in self._waiting):
                del self._user_turns[flow.user]

    def evict_for(self, flow: Flow) -> T | None:
        """Make room for a flow's request by evicting the newest request of the longest flow, and return it.

        Nothing is evicted unless that flow is much longer than this one.
        """
        longest = max(self._waiting, key=lambda other: len(self._waiting[other]), default=flow)
        if len(self._waiting.get(longest, ())) <= len(self._waiting.get(flow, ())) + 1:
            return None
        self.size -= 1
        return self._waiting[longest].popitem()[0]

    def clear(self) -> list[T]:
        """Remove and return all waiting requests."""
        items = [item for waiting in self._waiting.values() for item in waiting]
        self._waiting, self._user_turns, self.size = {}, {}, 0
        return items

    def _is_interactive(self, flow: Flow) -> bool:
        return not flow.run and self._running.get(flow, 0) + len(self._waiting[flow]) <= MAX_INTERACTIVE_REQUESTS

    def _rank(self, flow: Flow) -> tuple[int, int, int]:
        return self._running_by_user.get(flow.user, 0), self._user_turns[flow.user], self._running.get(flow, 0)


def _decrement[K](counts: dict[K, int], key: K) -> None:
    if counts[key] > 1:
        counts[key] -= 1
    else:
        del counts[key]
