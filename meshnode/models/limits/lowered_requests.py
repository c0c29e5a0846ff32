"""Keeps the effects of a lowered output limit from the caller: a response that is cut short, or a server's refusal."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable

from meshnode.errors import BudgetUsedUp, MeshError
from meshnode.models.endpoints.billable import mark_usage, marked_usage
from meshnode.models.limits.admission import AdmittedRequest
from meshnode.models.limits.cut_responses import is_cut_short
from meshnode.models.limits.leases import Charge
from meshnode.models.limits.output_sizing import MAX_SENDS, OutputSizing
from meshnode.models.limits.service import LimitService
from meshnode.models.middleware.retry import ModelRetryPolicy, request_with_retry
from meshnode.models.python_api import exception_for
from meshnode.models.request_types import Answer, Call, Usage
from meshnode.models.responses.held_streams import CheckedStream, HeldStream, framing_of, read_whole
from meshnode.models.responses.other_formats import payloads_of
from meshnode.models.responses.sources import ByteStream
from meshnode.models.responses.stream import ResponseStream
from meshnode.models.responses.verdicts import verdict_of

#: Groq reports a cut tool call or JSON object as an error with a `failed_generation`.
_NAMES_LIMIT = re.compile(rb"max[_ ]?(?:completion|output|new)?[_ ]?tokens|budget_tokens|failed_generation", re.I)
_WHILE_UNBILLED = ModelRetryPolicy(attempts=1)


class LoweredRequest:
    """One send of a request with a lowered limit. call: as its caller wrote it. resend: admits and sends it again."""

    def __init__(
        self,
        call: Call,
        admission: AdmittedRequest,
        limits: LimitService,
        resend: Callable[[Call, OutputSizing], Awaitable[Answer]],
    ) -> None:
        assert admission.sizing is not None, "only a sized request is lowered"
        self._call = call
        self._admission = admission
        self._sizing = admission.sizing
        self._tokens = admission.lowered_to or 0
        self._limits = limits
        self._resend = resend

    async def outcome(self, sending: Awaitable[Answer]) -> Answer:
        """Return the response for the caller. Raises BudgetUsedUp if no affordable limit completes it."""
        try:
            response = await sending
        except MeshError:  # a cut tool call fails its translation
            if self._is_cut(b"", "", marked_usage()):
                return await self._after_cut(marked_usage())
            raise
        if response.body is None:
            source = self._guarded(response)
            return Answer(response.status, chunks=source, headers=response.headers, endpoint=response.endpoint)
        if self._is_cut(response.body, response.headers.get("content-type", ""), response.usage):
            return await self._after_cut(response.usage)
        if response.status >= 400 and self._may_be_our_fault(response):
            self._sizing.note_refusal()
            return await self.answer(self._call)
        return response

    def answer(self, call: Call) -> Awaitable[Answer]:
        """Send the request again."""
        mark_usage(None)
        return self._resend(call, self._sizing)

    def _guarded(self, response: Answer) -> ByteStream:
        """Hold a stream back if a higher limit could replace it. Otherwise a cut can only end in an error."""

        def require_complete(body: bytes) -> None:
            if self._is_cut(body, framing_of(response), response.usage):
                raise self._used_up()

        if self._sizing.is_shared:
            return HeldStream(response, self._complete_stream(response))
        return CheckedStream(response, require_complete)

    async def _complete_stream(self, response: Answer) -> ResponseStream:
        try:
            whole = await read_whole(response)
            if not self._is_cut(response.body or b"", framing_of(response), response.usage):
                return whole.chunks
        except MeshError:
            if not self._is_cut(b"", "", response.usage):
                raise
        self._note_cut(response.usage)
        # The client's stream has begun, so nothing above this waits for a server that is busy.
        response, _ = await request_with_retry(self._call, lambda failed: None if failed else self, _WHILE_UNBILLED)
        if response.status >= 400:
            raise exception_for(response, response.body or b"")
        return response.chunks

    def _is_cut(self, body: bytes, content_type: str, usage: Usage | None) -> bool:
        return is_cut_short(self._admission.profile, payloads_of(body, content_type), usage)

    def _after_cut(self, usage: Usage | None) -> Awaitable[Answer]:
        self._note_cut(usage)
        return self.answer(self._call)

    def _note_cut(self, usage: Usage | None) -> None:
        self._sizing.note_cut(self._tokens, (usage and usage.money) or 0)
        if self._sizing.cuts >= MAX_SENDS:
            raise self._used_up()

    def _may_be_our_fault(self, failure: Answer) -> bool:
        """Return whether to try the unchanged request, since errors rarely name their cause.

        If the budget cannot cover that, it would stop a run for an ordinary bad request, so it needs some evidence.
        """
        is_rejected = verdict_of(failure).blame == "request"
        # Local servers and proxies also reject with 500. A direct request has a body only if it was rejected.
        if not failure.body or not (is_rejected or failure.status == 500):
            return False
        charge = self._admission.charge
        is_affordable = all(charge.unlowered <= room.left for room in self._limits.rooms(charge.accounts))
        is_added = self._admission.asked.max_output is None
        return is_affordable or (is_added and is_rejected) or _NAMES_LIMIT.search(failure.body) is not None

    def _used_up(self) -> BudgetUsedUp:
        # A paused job resumes once the budget has this much room, which must be worth paying for the request again.
        charge = self._admission.charge
        need = Charge(charge.accounts, money=2 * charge.money)
        need.unlowered = max(need.money, charge.unlowered)
        need.run = charge.run
        return self._limits.cut_short(need, self._tokens)
