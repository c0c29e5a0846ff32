"""Tracks a channel's outgoing calls and streams until they complete."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container
from itertools import count
from typing import Any, TypeAlias

from channels.envelope import End, Part
from channels.errors import Fault
from channels.peers import Peer
from channels.statistics import Drops
from channels.streams import Stream
from channels.transport import MakeError

Call: TypeAlias = tuple["asyncio.Future[bytes]", Peer, float, float, str]  # (future, peer, deadline, started, command)


class PendingRequests:
    """Pending calls and streams, which share one id space. `error(fault)` creates the exception for the caller."""

    def __init__(self, error: MakeError, drops: Drops) -> None:
        self.calls: dict[int, Call] = {}
        self.streams: dict[int, Stream] = {}
        self.next_id = count(1).__next__
        self.error = error
        #: (peer, call id, command) -> whether a call that is past its deadline should be given more time.
        self.is_extended: Callable[[Peer, int, str], bool] = lambda *_: False
        self._drops = drops

    def __len__(self) -> int:
        return len(self.calls) + len(self.streams)

    def refused(self, result: Any) -> Exception:
        """Convert the result of a failed response to an exception."""
        if not isinstance(result, Fault):
            result = Fault("malformed", "the peer reported a failure without error details")
        return self.error(result)

    def resolve_later(self, peer: Peer, call_id: int, body: asyncio.Future[bytes]) -> None:
        """Complete a call whose response has arrived and is being reassembled; losing the peer can't fail it now."""
        call = self.calls.get(call_id)
        if call is None or call[1] is not peer:
            self._drops.count("late")
            return
        del self.calls[call_id]
        peer.in_flight -= 1
        future = call[0]

        def resolve(_: object) -> None:
            if future.done():
                return
            if body.cancelled() or body.exception():
                future.set_exception(self.error(Fault("overloaded", "could not reassemble a large response; retry")))
            else:
                future.set_result(body.result())

        body.add_done_callback(resolve)

    def postpone(self, call_id: int, seconds: float) -> None:
        """Move a call's deadline."""
        if (call := self.calls.get(call_id)) is not None:
            self.calls[call_id] = (call[0], call[1], call[2] + seconds, call[3], call[4])

    def fail(self, peer: Peer, call_id: int, fault: Fault | None) -> None:
        """Fail a call or stream; `fault` is None if it was cancelled."""
        call = self.calls.get(call_id)
        if call is not None and call[1] is peer:
            del self.calls[call_id]
            peer.in_flight -= 1
            if fault is not None and not call[0].done():
                call[0].set_exception(self.error(fault))
            return
        stream = self.streams.get(call_id)
        if stream is not None and stream.peer is peer:
            self._end(stream, fault)

    def fail_all(self, fault: Fault, peer: Peer | None = None, but: Container[int] = ()) -> None:
        """Fail all requests to `peer` (default: all peers), except the ids in `but`."""
        pending = [(call[1], call_id) for call_id, call in self.calls.items()]
        pending += [(stream.peer, stream.id) for stream in self.streams.values()]
        for target, call_id in pending:
            if (peer is None or target is peer) and call_id not in but:
                self.fail(target, call_id, fault)

    def abandoned(self, now: float) -> list[tuple[int, Peer, bool]]:
        """Return (id, peer, was_cancelled) for each cancelled or expired request."""
        calls = [
            (call_id, peer, future.done())
            for call_id, (future, peer, deadline, _, command) in self.calls.items()
            if future.done() or (now >= deadline and not self.is_extended(peer, call_id, command))
        ]
        return calls + [(one.id, one.peer, False) for one in self.streams.values() if now >= one.deadline]

    def on_part(self, peer: Peer, part: Part) -> None:
        """Pass a received part to its stream."""
        stream = self.streams.get(part.id)
        if stream is None or stream.peer is not peer:
            self._drops.cancelled += 1
        elif not stream.feed(part.index, part.body):
            self._drops.duplicates += 1
        elif stream.count is not None and stream.complete(stream.count):
            self._end(stream, stream.fault)

    def on_end(self, peer: Peer, end: End) -> None:
        """Record the end of a stream, which finishes once all parts have arrived."""
        stream = self.streams.get(end.id)
        if stream is None or stream.peer is not peer:
            self._drops.cancelled += 1
            return
        stream.count, stream.fault = end.count, end.fault
        if stream.complete(end.count):
            self._end(stream, end.fault)

    def _end(self, stream: Stream, fault: Fault | None) -> None:
        del self.streams[stream.id]
        stream.peer.in_flight -= 1
        stream.finish(self.error(fault) if fault is not None else None)
