"""Dispatches a model request: single flight, tracing, retry and failover.

Imported on the first local request, because most nodes never make one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping

from meshnode.core.tracing import Spans
from meshnode.errors import MeshError, UnknownMethod
from meshnode.models.error_messages import SERVER, waits_for
from meshnode.models.middleware.hedging import Hedges, hedged
from meshnode.models.middleware.retry import Patience, ask_until_answered
from meshnode.models.middleware.single_flight import Cache, with_sharing
from meshnode.models.request_types import Answer, Call
from meshnode.models.retry_waiters import Waits
from meshnode.models.routing import Place, Routes
from meshnode.models.tracing import answer_within, begin_span
from meshnode.models.upstream_errors import is_busy, may_do_better_elsewhere, said_in


class Ways:
    """Sends model requests to local or remote endpoints.

    own: returns a model's local endpoint. others: returns its remote endpoints by node id. names: returns live members'
    names by node id. cache: the shared response cache. spans: the trace sink, or None to disable tracing.
    """

    def __init__(
        self,
        own: Callable[[str], Place | None],
        others: Callable[[str], Mapping[str, Place]],
        names: Callable[[], Mapping[str, str]],
        cache: Cache | None,
        spans: Spans | None,
    ) -> None:
        self._own = own
        self._others = others
        self._names = names
        self._spans = spans
        self._routes = Routes(own, others)
        self._hedges: dict[str, Hedges] = {}
        self._ask = with_sharing(self._ask_somebody, cache)
        self.patience = Patience()
        self.waits = Waits()

    def ask(self, call: Call) -> Awaitable[Answer]:
        """Send a request to any endpoint of its model."""
        span = None if self._spans is None else begin_span(self._spans, call)
        return self._ask(call) if span is None else answer_within(span, self._ask, call)

    async def ask_each(self, call: Call, unknown: Callable[[str], MeshError]) -> Answer:
        """Try each endpoint once until one responds. Never backs off, since the caller can use another model."""
        # Skip model groups, or two groups could call each other in a cycle.
        failed = [place for place in self.places_of(call.model) if place.offer().chooses]
        outcome: Answer | MeshError = unknown(call.model)
        if failed:
            outcome = UnknownMethod(f"{call.model} is itself a model group; list its models in any_of instead")
        while (place := self._routes.choose(call, failed)) is not None:
            failed.append(place)
            try:
                outcome = await self._whose(place, call.model).answer(call)
            except MeshError as error:
                outcome = error
                continue
            if not may_do_better_elsewhere(outcome.status):
                break
        if isinstance(outcome, MeshError):
            raise outcome
        return outcome

    def _whose(self, place: Place, model: str) -> _Whose:
        return _Whose(place, f"{self._names().get(place.node_id, place.node_id)}/{model}")

    def places_of(self, model: str) -> list[Place]:
        """Return all endpoints of a model."""
        own = self._own(model)
        return [*self._others(model).values(), *([own] if own is not None else [])]

    async def _ask_somebody(self, call: Call) -> Answer:
        if self._routes.may_hedge(call.model):
            asked: list[Place] = []
            hedges = self._hedges.setdefault(call.model, Hedges())
            return await hedged(lambda: self._ask_one(call, asked), lambda: self._ask_another(call, asked), hedges)
        return await self._ask_one(call, None)

    async def _ask_one(self, call: Call, asked: list[Place] | None) -> Answer:
        def choose(failed: Collection[_Whose]) -> _Whose | None:
            place = self._routes.choose(call, [one.place for one in failed])
            if place is None:
                return None
            if asked is not None:
                asked.append(place)
            tried.append(self._whose(place, call.model))
            return tried[-1]

        def pause(pause_s: float) -> Awaitable[None]:
            return self.waits.pause(call.model, tried[-1].refusal, pause_s)

        tried: deque[_Whose] = deque(maxlen=1)
        answer, _ = await ask_until_answered(call, choose, self.patience, pause)
        return answer

    def _ask_another(self, call: Call, asked: list[Place]) -> Awaitable[Answer] | None:
        place = self._routes.choose(call, asked)
        if place is None or not place.is_free:
            return None

        async def ask() -> Answer:
            return await self._whose(place, call.model).answer(call)

        return ask()


class _Whose:
    """Labels an endpoint's responses and errors with its name. refusal: the last failure, shown during backoff."""

    __slots__ = ("endpoint", "place", "refusal")

    def __init__(self, place: Place, endpoint: str) -> None:
        self.place = place
        self.endpoint = endpoint
        self.refusal = ""

    async def answer(self, call: Call) -> Answer:
        """Send the request to the endpoint."""
        try:
            answer = await self.place.answer(call)
        except MeshError as error:
            self.refusal = waits_for(self.endpoint, str(error))
            error.args = (f"{self.endpoint}: {error}",)
            raise
        if answer.status >= 400:
            does = "refuses calls" if is_busy(answer.status) else "fails"
            self.refusal = waits_for(self.endpoint, f"{SERVER} {does} ({said_in(answer.status, answer.body or b'')})")
        answer.endpoint = answer.endpoint or self.endpoint  # a model group has already set the endpoint it chose
        return answer
