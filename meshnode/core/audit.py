"""The audit log: one structured record per administrative change or rejected credential.

    audit("limit.set", target="user alice", budget_usd=5)

Call `audit` after the change has succeeded. HTTP access control sets the actor for each request, so code below a route
needs no extra argument. Outside a request, the actor is this process's Unix user. For a change that a client can make
too, use `meshnode.core.server_audit`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any

from meshnode.core.actor import Actor, acting_as, current_actor
from meshnode.core.logs import get_logger

REJECTION_WINDOW_S = 60.0
REJECTIONS_PER_CLIENT = 10
REJECTIONS_PER_WINDOW = 100

# This logger has its own level, so that `log_level` cannot disable the audit log.
_log = get_logger("meshnode.audit", level=logging.INFO)


def audit(action: str, *, target: str, **details: Any) -> None:
    """Log one audit record. action: "NOUN.VERB". target: the name of the changed object."""
    name, client, claimed_user = current_actor()
    fields = {"client": client or None, "claimed_user": claimed_user or None, **details}
    present = {field: value for field, value in fields.items() if value is not None}
    _log.info("audit", action=action, actor=name, target=target, **present)


class RejectionLog:
    """Audits rejected credentials, with a rate limit per client and in total.

    The next record after a gap has the number of omitted ones as `suppressed`.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._window_start = clock()
        self._clients: list[str] = []  # one entry per record in this window
        self._suppressed = 0

    def record(self, actor: Actor, target: str, reason: str) -> None:
        """Audit a rejection, unless the rate limit is reached."""
        if (now := self._clock()) - self._window_start >= REJECTION_WINDOW_S:
            self._window_start, self._clients = now, []
        if len(self._clients) >= REJECTIONS_PER_WINDOW or self._clients.count(actor.client) >= REJECTIONS_PER_CLIENT:
            self._suppressed += 1
            return
        self._clients.append(actor.client)
        with acting_as(actor):
            audit("credential.reject", target=target[:200], reason=reason[:200], suppressed=self._suppressed or None)
        self._suppressed = 0
