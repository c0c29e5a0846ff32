"""The services that a node provides to model clients in its workers and in its own process, besides the gateway."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, NamedTuple, TypeAlias

import msgspec

from meshnode.models.request_types import Call, Usage
from meshnode.models.routing.upstream_identity import Upstream

#: Ends an admitted request with its usage, or with None if it was not billed. Only the first call counts.
Settle: TypeAlias = Callable[[Usage | None], Coroutine[Any, Any, None]]


class DirectRequest(msgspec.Struct, array_like=True, frozen=True):
    """A request that its caller sends itself. call: describes it, for the estimate. base: its server, for the price."""

    call: Call
    base: str | None = None


class NodeServices(NamedTuple):
    """A process's access to its node.

    submit: runs the coroutines of the other members, from any thread. admit: see `direct_requests`. upstream: see
    `Models.upstream`. may_block: whether this thread may wait for a submitted call.
    """

    submit: Callable[[Coroutine[Any, Any, Any]], Future[Any]]
    admit: Callable[[DirectRequest], Coroutine[Any, Any, Settle]]
    upstream: Callable[[str, str | None], Coroutine[Any, Any, Upstream | None]]
    may_block: Callable[[], bool] = lambda: True
