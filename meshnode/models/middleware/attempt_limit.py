"""Bounds the billed attempts for one request, however many layers above the gateway repeat it.

A *round* is one pass through retry and failover. SDKs, jobs and evaluations each start another round when one fails,
which would multiply the attempts. So a request is remembered by its caller and body once a round has ended with a
billed failure. Later rounds try each endpoint once, and after `FAILURES_TO_BLAME` of them the error is repeated free
of charge. Only a round that follows another request's success counts, so an outage blames no request.

A new request gets four attempts. A job repeats it once, and then only after a successful probe, which makes 4 + 1 + 3.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from meshnode.errors import MeshError
from meshnode.models.json_bodies import encode
from meshnode.models.request_types import Answer, Call, Usage
from meshnode.models.responses.upstream_errors import SHOULD_RETRY, summarize_error
from meshnode.models.responses.verdicts import VERDICT, Verdict, verdict_of

#: How often a request must fail right after another has succeeded to be at fault. Fewer may be further outages.
FAILURES_TO_BLAME = 3
HOLD_S = 120.0  # between the rounds of a request that is at fault
MAX_REQUESTS = 4096
MAX_ERROR_BYTES = 4096

_Key = tuple[str, str, str, int]  # run, user, model and the hash of the body


@dataclass
class Round:
    """is_repeat: the request has failed before, so no endpoint gets a second attempt. failure: the last billed one."""

    is_repeat: bool
    failure: Answer | MeshError | None = None

    def note_billed(self, failure: Answer | MeshError) -> None:
        """Record a billed failure, in case the round ends with one that is not, such as a server that has crashed."""
        self.failure = failure


@dataclass
class _History:
    """The last error of a request. suspicions: its failed rounds that followed another request's success."""

    status: int
    body: bytes
    failed_at: float
    suspicions: int


class AttemptLimit:
    """The requests that have failed since they last succeeded."""

    def __init__(self) -> None:
        self._failed: OrderedDict[_Key, _History] = OrderedDict()
        self._served_at: dict[str, float] = {}  # by model: when its latest successful request began

    def forget(self, run: str | None = None) -> None:
        """Give a run's requests, or all, their attempts back."""
        self._failed = OrderedDict(one for one in self._failed.items() if run not in (None, one[0][0]))

    async def ask(self, call: Call, send: Callable[[Call, Round], Awaitable[Answer]]) -> Answer:
        """Run one round, unless the request is at fault."""
        began_at = asyncio.get_running_loop().time()
        history = self._failed.get(_key_of(call)) if self._failed else None
        if history and history.suspicions >= FAILURES_TO_BLAME and began_at < history.failed_at + HOLD_S:
            headers = {"content-type": "application/json", SHOULD_RETRY: "false", VERDICT: Verdict.EXHAUSTED.value}
            return Answer(history.status, history.body, headers=headers)
        is_suspect = history is not None and history.failed_at < self._served_at.get(call.model, -math.inf)
        this = Round(is_repeat=history is not None)

        def end(outcome: Answer | BaseException | None, _: Usage | None = None) -> None:
            if outcome is None:
                self._served_at[call.model] = max(began_at, self._served_at.get(call.model, began_at))
                if self._failed:
                    self._failed.pop(_key_of(call), None)
            elif failure := outcome if verdict_of(outcome, call).may_be_billed else this.failure:
                self._record(_key_of(call), failure, is_suspect=is_suspect)

        try:
            response = await send(call, this)
        except BaseException as error:
            end(error)
            raise
        if response.status < 400:
            response.when_read(end)
        else:
            end(response)
        return response

    def _record(self, key: _Key, failure: Answer | BaseException, *, is_suspect: bool) -> None:
        status, body = (failure.status, failure.body or b"") if isinstance(failure, Answer) else (502, b"")
        if not 0 < len(body) <= MAX_ERROR_BYTES:
            message = summarize_error(status, body) if isinstance(failure, Answer) else str(failure)
            body = encode({"error": {"message": message, "type": "server_error"}})
        before = self._failed.pop(key, None)
        suspicions = before.suspicions if before else 0
        if is_suspect:
            suspicions += 1
        self._failed[key] = _History(status, body, asyncio.get_running_loop().time(), suspicions)
        if len(self._failed) > MAX_REQUESTS:
            self._failed.popitem(last=False)


def _key_of(call: Call) -> _Key:
    return call.origin.run, call.origin.user, call.model, hash(call.body)
