"""The services that a node provides to model clients in its workers and in its own process, besides the gateway."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Literal, NamedTuple

import msgspec

from meshnode.errors import InvalidInput
from meshnode.models.request_types import Call, Usage
from meshnode.models.routing.upstream_identity import Upstream
from meshnode.recovery import Reason

UNPRICED = "its price is unknown; offer it as a mesh model with price_input and price_output, 0 if it is free"


def uncovered_error(gap: str) -> InvalidInput:
    """Return the error for requests that a budget cannot limit. gap: a noun phrase with its remedy."""
    return InvalidInput(f"a budget applies, but cannot cover {gap}", reason=Reason.UNMETERED_REQUEST)


class DirectRequest(msgspec.Struct, array_like=True, frozen=True):
    """A request that its caller sends itself. call: describes it, for the estimate. base: its server, for the price.

    may_lower_output: the caller can send it with a lower output limit, and again if that limit cuts it short.
    why_unmetered: the caller cannot report its usage, so any budget refuses it with this message.
    """

    call: Call
    base: str | None = None
    may_lower_output: bool = False
    why_unmetered: str = ""


class Settlement(msgspec.Struct, array_like=True, frozen=True):
    """The end of a direct request. usage: None if it was not billed.

    ending: "at limit" if the response names a limit as its end, "refused" if the server blames the request with the
    message `error`, and "lost" if its process has died.
    """

    usage: Usage | None = None
    ending: Literal["", "at limit", "refused", "lost"] = ""
    error: str = ""


class Admission(NamedTuple):
    """The permission to send a direct request once. output_limit: the one to use instead of its own, if any.

    settle: ends it. Returns the next admission if it must be sent again, and raises like `DirectRequests.admit`.
    """

    settle: Callable[[Settlement], Coroutine[Any, Any, Admission | None]]
    output_limit: int | None = None


class NodeServices(NamedTuple):
    """A process's access to its node.

    submit: runs the coroutines of the other members, from any thread. admit: see `direct_requests`. upstream,
    identity: see `Models`. may_block: whether this thread may wait for a submitted call.
    """

    submit: Callable[[Coroutine[Any, Any, Any]], Future[Any]]
    admit: Callable[[DirectRequest], Coroutine[Any, Any, Admission]]
    upstream: Callable[[str, str | None], Coroutine[Any, Any, Upstream | None]]
    identity: Callable[[str], Coroutine[Any, Any, bytes]]
    may_block: Callable[[], bool] = lambda: True
