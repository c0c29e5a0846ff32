"""Runs asynchronous request handlers and sends their responses.

A coroutine or stream runs as a task with the caller's deadline. It is cancelled, without a response, when the caller
cancels or disconnects or the deadline passes.

Most coroutines finish without suspending, and a task for each would cost more than the rest of the request. So a single
task (`HandlerRunner`) runs them in sequence. The first one to suspend keeps that task, and a new runner takes the rest.
Handlers cannot see the difference: timeouts and task groups work, and context variables stay private.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextvars import Context, copy_context
from inspect import isawaitable
from typing import Any

from channels.coarse_timer import CoarseTimer
from channels.eager_tasks import ResumePoint, start
from channels.envelope import End, Part, Request, Response, Window
from channels.errors import ChannelError, Fault
from channels.outbox import OVERHEAD
from channels.peers import Peer, Peers
from channels.sending import ChannelSender
from channels.spec import ChannelSpec, Limits
from channels.statistics import Drops
from channels.streams import CREDIT
from channels.text import kind_of, message_of
from channels.transport import FaultError

#: Returned by a task that has already responded or needs no response.
_ANSWERED = object()
#: Maximum reuses of a runner, so that code waiting for a handler's task to finish does not wait forever.
MAX_RUNNER_REUSES = 256
#: Upper bound on a request's run time, regardless of its deadline.
MAX_RUN_TIME_S = 86400.0


class ActiveRequest:
    """One request that is being served."""

    __slots__ = ("credit", "deadline", "peer", "refilled", "request", "task")

    def __init__(self, peer: Peer, request: Request, deadline: float) -> None:
        self.peer = peer
        self.request = request
        self.deadline = min(deadline, time.monotonic() + MAX_RUN_TIME_S)
        self.credit = CREDIT
        self.refilled: asyncio.Event | None = None
        self.task: asyncio.Future[Any] | None = None


#: A request whose handler returned a coroutine: (request, deadline, coroutine).
HandlerCall = tuple[Request, float, Coroutine[Any, Any, Any]]


class HandlerRunner:
    """The state of a task that runs handler coroutines: the current one, the queue and the resume point."""

    __slots__ = ("at", "begun", "pause", "peer", "work")

    def __init__(self, loop: asyncio.AbstractEventLoop, peer: Peer, begun: deque[HandlerCall]) -> None:
        self.peer = peer
        self.begun = begun
        self.at: HandlerCall | None = None
        self.work: ActiveRequest | None = None  # set once the current coroutine suspends
        self.pause = ResumePoint(loop)


class RequestServer:
    """Serves the incoming requests of one channel."""

    def __init__(
        self,
        node_id: str,
        spec: ChannelSpec,
        limits: Limits,
        peers: Peers,
        sending: ChannelSender,
        alarm: CoarseTimer,
        drops: Drops,
    ) -> None:
        self._node_id = node_id
        self._name = spec.name
        self._in_flight = spec.in_flight
        self._max_serving = limits.serving
        self._peers = peers
        self._push = sending.push
        self._mark = sending.mark
        self._post = sending.post
        self._short_below = sending.max_fast_path_bytes
        self._alarm = alarm
        self._drops = drops
        self._casts = 0
        self._loop = asyncio.get_running_loop()
        self.works: dict[tuple[str, int], ActiveRequest] = {}
        self._idle: tuple[HandlerRunner, asyncio.Task[None]] | None = None
        self._closed = False

    def run_handlers(self, peer: Peer, begun: deque[HandlerCall]) -> None:
        """Run each coroutine in `begun` until it finishes or suspends, emptying the queue."""
        if asyncio.current_task(self._loop) is not None:
            for one in begun:
                runner = HandlerRunner(self._loop, peer, deque((one,)))
                runner.at = one
                self._wait(runner, task := self._loop.create_task(self._turn(runner)))
                task.add_done_callback(_closes(one))
            begun.clear()
        while begun:
            if (idle := self._idle) is not None:
                runner, task = idle
                runner.peer, runner.begun, self._idle = peer, begun, None
                runner.pause.resume()
            else:
                runner = HandlerRunner(self._loop, peer, begun)
                task = start(self._turn(runner), self._loop)
            if runner.at is not None and not task.done():
                self._wait(runner, task)

    def _wait(self, runner: HandlerRunner, task: asyncio.Task[Any]) -> None:
        assert runner.at is not None
        request, deadline, _ = runner.at
        runner.work = ActiveRequest(runner.peer, request, deadline)
        self._enter(runner.work, task)

    async def _turn(self, runner: HandlerRunner) -> None:
        """Run coroutines in sequence; exit after one that suspends or changes the task's state."""
        task, context = asyncio.current_task(), copy_context()
        assert task is not None
        mark, short_below, works = self._mark, self._short_below, self.works
        for _ in range(MAX_RUNNER_REUSES):
            peer, begun = runner.peer, runner.begun
            while begun:
                runner.at = request, _, coroutine = begun.popleft()
                if (peer.serving >= self._in_flight or len(works) >= self._max_serving) and runner.work is None:
                    coroutine.close()
                    self._refuse(peer, request)
                    continue
                try:
                    reply = await coroutine
                    if type(reply) is bytes and len(reply) <= short_below:
                        peer.outbox.append(Response(request.id, True, reply))
                        peer.out_bytes += len(reply) + OVERHEAD
                        if not peer.dirty:
                            mark(peer)
                    elif type(reply) is bytes or reply is None:
                        self._post(peer, Response(request.id, True, reply or b""), len(reply or b""))
                    else:
                        raise _no_bytes(request, reply)
                except Exception as error:
                    self.fail(peer, request, self.fault(error))
                finally:
                    if runner.work is not None:
                        self._leave(runner.work)
                if runner.work is not None or task.cancelling() or not _is_context_unchanged(context):
                    return
            runner.at = None
            if self._idle is not None or self._closed:
                return
            self._idle = runner, task
            try:
                await runner.pause
            finally:
                if self._idle is not None and self._idle[0] is runner:
                    self._idle = None

    def start(self, peer: Peer, request: Request, reply: Any, deadline: float) -> None:
        """Handle a handler result that missed the fast paths, such as a stream, future or large body."""
        if reply is None or isinstance(reply, bytes):
            self._respond(peer, request, reply or b"")
        elif peer.serving >= self._in_flight or len(self.works) >= self._max_serving:
            if asyncio.iscoroutine(reply):
                reply.close()
            self._refuse(peer, request)
        elif hasattr(reply, "__aiter__"):
            if request.stream:
                work = ActiveRequest(peer, request, deadline)
                self._register(work, self._loop.create_task(self._stream(work, aiter(reply))))
            else:
                self.fail(peer, request, Fault("internal", f"{request.command} returns a stream; use stream()"))
        elif isawaitable(reply):
            self._register(ActiveRequest(peer, request, deadline), asyncio.ensure_future(reply))
        else:
            raise _no_bytes(request, reply)

    def _refuse(self, peer: Peer, request: Request) -> None:
        self._drops.count("overloaded")
        reason = f"{self._node_id} is at its limit of {len(self.works)} concurrent requests on {self._name}"
        self.fail(peer, request, Fault("overloaded", reason, 0.05))

    def _enter(self, work: ActiveRequest, task: asyncio.Future[Any]) -> None:
        peer = work.peer
        work.task = task
        peer.serving += 1
        self.works[peer.id, work.request.id] = work
        self._alarm.set()
        serving = len(self.works)
        if serving > self._max_serving // 2:
            # Under load, shrink each active peer's window to a fair share of the capacity.
            share = max(1, self._max_serving // max(1, sum(1 for one in self._peers.awake() if one.serving)))
            if share < peer.granted:
                peer.granted = share
                self._push(peer, Window(share), 0)

    def restore_windows(self) -> None:
        """Restore the peers' full windows once the load has dropped."""
        if len(self.works) < self._max_serving // 4:
            for peer in self._peers.awake():
                if peer.granted < self._in_flight:
                    peer.granted = self._in_flight
                    self._push(peer, Window(peer.granted), 0)

    def _leave(self, work: ActiveRequest) -> None:
        if self.works.pop((work.peer.id, work.request.id), None) is not None:
            work.peer.serving -= 1

    def _register(self, work: ActiveRequest, task: asyncio.Future[Any]) -> None:
        def done(task: asyncio.Future[Any]) -> None:
            self._leave(work)
            self._finish(work.peer, work.request, task)

        self._enter(work, task)
        task.add_done_callback(done)

    def _finish(self, peer: Peer, request: Request, task: asyncio.Future[Any]) -> None:
        """Send a finished task's result, unless it was cancelled or has already responded."""
        if task.cancelled():
            return
        error = task.exception()
        try:
            if error is not None:
                self.fail(peer, request, self.fault(error))
            elif type(reply := task.result()) is bytes or reply is None:
                self._respond(peer, request, reply or b"")
            elif reply is not _ANSWERED:
                raise _no_bytes(request, reply)
        except Exception as unsendable:
            self.fail(peer, request, self.fault(unsendable))

    def run(self, peer: Peer, awaitable: Awaitable[Any], deadline: float) -> None:
        """Run the awaitable returned by a cast handler. Failures are only counted, as no caller is waiting."""
        task = start(self._run(awaitable), self._loop)
        if not task.done():
            self._casts += 1
            # Negative ids cannot collide with request ids.
            self._register(ActiveRequest(peer, Request(-self._casts, "", b"", 0.0, 0.0), deadline), task)

    async def _run(self, awaitable: Awaitable[Any]) -> object:
        try:
            await awaitable
        except Exception:
            self._drops.count("handler_failed")
        return _ANSWERED

    def fail(self, peer: Peer, request: Request, fault: Fault) -> None:
        """Send a fault as the response to a call or stream."""
        message = End(request.id, 0, fault) if request.stream else Response(request.id, False, fault)
        self._post(peer, message, len(fault.message))

    def cancel(self, peer_id: str, request_id: int) -> bool:
        """Cancel a request's handler. Returns whether it was running."""
        work = self.works.get((peer_id, request_id))
        if work is None or work.task is None:
            return False
        return work.task.cancel()

    def cancel_all(self, peer: Peer | None = None) -> None:
        """Cancel a lost peer's requests, but not its casts. Without `peer`, cancel everything and shut down."""
        if peer is None:
            self._closed = True
            if self._idle is not None:
                self._idle[1].cancel()
        for work in list(self.works.values()):
            if work.task is not None and (peer is None or (work.peer is peer and work.request.id > 0)):
                work.task.cancel()

    def refill(self, peer_id: str, request_id: int, parts: int) -> None:
        """Add flow-control credit to a stream."""
        work = self.works.get((peer_id, request_id))
        if work is not None:
            work.credit = min(work.credit + parts, CREDIT)
            if work.refilled is not None:
                work.refilled.set()

    def sweep(self, now: float) -> None:
        """Cancel handlers that are past their deadline."""
        for work in list(self.works.values()):
            if now >= work.deadline and work.task is not None:
                self._drops.count("expired")
                work.task.cancel()

    def fault(self, error: BaseException) -> Fault:
        """Convert a handler's exception to a fault."""
        if isinstance(error, FaultError):
            return error.fault
        if isinstance(error, ChannelError):
            return Fault(error.code, message_of(error), error.retry_after_s)
        self._drops.count("handler_failed")
        return Fault("internal", f"{kind_of(error)}: {message_of(error)}")

    def _respond(self, peer: Peer, request: Request, reply: bytes) -> None:
        if request.stream:
            self._post(peer, Part(request.id, 0, reply), len(reply))
            self._post(peer, End(request.id, 1), 0)
        else:
            self._post(peer, Response(request.id, True, reply), len(reply))

    async def _stream(self, work: ActiveRequest, parts: AsyncIterator[bytes]) -> object:
        request, count, fault = work.request, 0, None
        try:
            async for part in parts:
                while work.credit <= 0:
                    work.refilled = asyncio.Event()
                    await work.refilled.wait()
                if type(part) is not bytes:
                    raise _no_bytes(request, part)
                work.credit -= 1
                self._post(work.peer, Part(request.id, count, part), len(part))
                count += 1
        except Exception as error:
            fault = self.fault(error)
        finally:
            close = getattr(parts, "aclose", None)
            if close is not None:
                await close()
        self._post(work.peer, End(request.id, count, fault), 0)
        return _ANSWERED


def _no_bytes(request: Request, reply: Any) -> TypeError:
    return TypeError(f"the handler of {request.command} returned {type(reply).__name__}, not bytes")


def _is_context_unchanged(before: Context) -> bool:
    """Whether the context variables are unchanged."""
    try:
        return copy_context() == before
    except Exception:  # some values raise when compared
        return False


def _closes(begun: HandlerCall) -> Callable[[object], None]:
    """Return a callback that closes the coroutine, avoiding a "never awaited" warning on early cancellation."""
    return lambda _: begun[2].close()
