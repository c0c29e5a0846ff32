"""Follows background responses to their end, because only then does a server state their cost."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, ClassVar

from msgspec.structs import replace

from channels.transport import ChannelName
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import MeshError
from meshnode.mesh import Mesh, Request
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.request_types import Answer, Backend, Call, Usage
from meshnode.models.responses.token_usage import usage_in
from meshnode.models.routing.stored_responses import StoredResponseRequest

FIRST_POLL_S = 0.25
MAX_POLL_S = 10.0
FETCH_S = 5.0
FOLLOW_S = 6 * 3600.0
MAX_FAILURES = 12  # polls in a row; a failed response looks like a server error
MAX_FOLLOWED = 4096


class SettleBackground(Request[None], array_like=True, frozen=True):
    """Request to charge a run's background responses now; see `BackgroundResponses.settle`."""

    command: ClassVar[str] = "mesh.models.background.settle"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = None

    run_id: str


class BackgroundResponses:
    """A node's background responses that still hold their reservations."""

    def __init__(self, mesh: Mesh) -> None:
        self._followed: dict[asyncio.Task[None], tuple[str, asyncio.Event]] = {}
        mesh.serve(SettleBackground, lambda request, _: self.settle(request.run_id))

    def follow(self, call: Call, created: Answer, backend: Backend, charge: Callable[[Usage | None], None]) -> bool:
        """Poll an unfinished response, and then charge its usage, or None. Return False for any other response."""
        if not (response_id := _unfinished_id(created)) or len(self._followed) >= MAX_FOLLOWED:
            return False
        fetch = replace(call, form="stored_response", body=encode(StoredResponseRequest(response_id)), stream=False)
        task = asyncio.create_task(_poll(fetch, backend, charge, is_due := asyncio.Event()))
        self._followed[task] = call.origin.run, is_due
        task.add_done_callback(self._followed.pop)
        return True

    async def settle(self, run_id: str | None = None) -> None:
        """Poll a run's responses, or all, a last time. The unfinished ones are charged their reservations."""
        if tasks := {task: is_due for task, (run, is_due) in self._followed.items() if run_id in (None, run)}:
            for is_due in tasks.values():
                is_due.set()
            await asyncio.wait(tasks)


async def _poll(fetch: Call, backend: Backend, charge: Callable[[Usage | None], None], is_due: asyncio.Event) -> None:
    usage, began_at, is_last, failures = None, time.monotonic(), False, 0
    try:
        while not is_last and failures < MAX_FAILURES:
            with suppress(TimeoutError):
                await asyncio.wait_for(
                    is_due.wait(), min(MAX_POLL_S, FIRST_POLL_S + (time.monotonic() - began_at) / 10)
                )
            is_last = is_due.is_set() or time.monotonic() - began_at > FOLLOW_S
            failures += 1
            with suppress(MeshError, TimeoutError, *UNDECODABLE):
                response = await asyncio.wait_for(backend(fetch), FETCH_S)
                if _unfinished_id(response):
                    failures = 0
                elif response.usage is not None or (response.status < 500 and response.status != 429):
                    usage, is_last = response.usage or usage_in(response.body or b"{}"), True
    finally:
        charge(usage)


def _unfinished_id(response: Answer) -> str:
    with suppress(MeshError):
        if (fields := object_of(response.body or b"{}")).get("status") in ("queued", "in_progress"):
            return str(fields.get("id") or "")
    return ""
