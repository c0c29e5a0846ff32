"""Graceful shutdown: stop accepting work, finish the work in flight, and deliver its responses.

This must complete before the node announces that it has left: peers then close their links to it, which cancels every
request that it is still serving.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar

from channels.transport import ChannelName
from meshnode.core.logs import get_logger
from meshnode.mesh import Request

if TYPE_CHECKING:
    from meshnode.core.config.node import Config
    from meshnode.node.core.admission import Admission
    from meshnode.node.core.components import CoreComponents
    from meshnode.node.core.dispatch import Dispatch

log = get_logger("meshnode.drain")

_POLL_S = 0.02


class DeliveryBarrier(Request[bool], array_like=True, frozen=True):
    """Barrier request: the peer replies after receiving everything sent before it."""

    command: ClassVar[str] = "mesh.models.heard"
    reply: ClassVar[Any] = bool


class _CoordinationBarrier(DeliveryBarrier, frozen=True):
    channel: ClassVar[ChannelName] = "coordination"


def drain_timeout_s(config: Config, *, graceful: bool) -> float:
    """The time limit of a drain. graceful: an operator requested it, as opposed to the host program closing the node.

    `leave_timeout_s` applies if only that is set.
    """
    given = config.model_fields_set
    if "drain_timeout_s" in given or (graceful and "leave_timeout_s" not in given):
        return config.drain_timeout_s
    return config.leave_timeout_s


class Drain:
    """Drains one node."""

    def __init__(self, parts: CoreComponents, dispatch: Dispatch, admission: Admission) -> None:
        self._parts = parts
        self._dispatch = dispatch
        self._admission = admission

    async def run(self, timeout_s: float) -> None:
        """Return when no work is left, here or relayed for others, or log a warning after `timeout_s`."""
        parts = self._parts
        if parts.config.role == "client" and not any(feature.serves_peers() for feature in parts.features):
            return
        self._dispatch.admit = self._admission.draining
        for feature in parts.features:
            feature.withdraw()
        # That may have changed our record. A leader that received it after the handover would take it for a return.
        for voter in parts.replication.status().voters:
            parts.membership.announce_to(voter)
        if in_flight := self._in_flight():
            log.info("draining before leaving the mesh", requests=in_flight, timeout_s=timeout_s)
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_s
        try:
            async with asyncio.timeout_at(deadline):
                await _wait_while(lambda: parts.requests(tools=False) or any(one.is_busy() for one in parts.features))
                self._dispatch.admit = self._admission.stopping
                await _wait_while(self._in_flight)
                await _wait_while(parts.channels["inference"].has_unsent_chunks)
        except TimeoutError:
            self._dispatch.admit = self._admission.stopping
            advice = "drain timed out; raise drain_timeout_s to let all requests finish"
            log.warning(advice, requests=self._in_flight(), timeout_s=timeout_s)
        await self._flush()
        await parts.relay_handover.drain(max(deadline - clock(), parts.config.leave_timeout_s))

    def _in_flight(self) -> int:
        return self._parts.requests() + sum(feature.in_flight() for feature in self._parts.features)

    async def _flush(self) -> None:
        """Do a round trip to peers after the last responses, so that the gossiped leave cannot overtake them."""
        channels, timeout_s = self._parts.channels, self._parts.config.leave_timeout_s
        barriers = [DeliveryBarrier()]
        if self._dispatch.user_handlers.coordination.has_served:
            barriers.append(_CoordinationBarrier())
        trips = (
            self._dispatch.request(peer, barrier, timeout_s=timeout_s)
            for barrier in barriers
            for peer in channels.peers()
            if channels[barrier.channel].is_linked(peer)
        )
        await asyncio.gather(*trips, return_exceptions=True)


async def _wait_while(condition: Callable[[], object]) -> None:
    while condition():  # noqa: ASYNC110 - polled once per process, so that requests pay nothing for notifications
        await asyncio.sleep(_POLL_S)
