"""Dispatches a model request: single flight, tracing, retry and failover.

Imported on the first local request, because most nodes never make one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import nullcontext
from functools import partial

from msgspec.structs import replace

from meshnode.core.tracing import SpanRecorder
from meshnode.errors import MeshError, Overloaded, UnknownMethod, Unreachable
from meshnode.models.middleware.attempt_limit import AttemptLimit, Round
from meshnode.models.middleware.hedging import Hedges, hedged
from meshnode.models.middleware.retry import ModelRetryPolicy, request_with_retry
from meshnode.models.middleware.single_flight import Cache, with_sharing
from meshnode.models.request_types import Answer, Backend, Call
from meshnode.models.responses.error_messages import SERVER, format_wait_reason
from meshnode.models.responses.upstream_errors import summarize_error
from meshnode.models.responses.verdicts import Verdict, verdict_of
from meshnode.models.routing.advertisements import combined_upstream
from meshnode.models.routing.load_balancer import ModelLoadBalancer, RoutableEndpoint
from meshnode.models.routing.retry_waiters import RetryWaiters
from meshnode.models.routing.stored_responses import may_be_stored_elsewhere, reference_of
from meshnode.models.tracing import answer_within, begin_span
from meshnode.programs.tasks.model_requests import clock_stopped


class ModelDispatcher:
    """Sends model requests to local or remote endpoints.

    own: returns a model's local endpoint. others: returns its remote endpoints by node id. names: returns live members'
    names by node id. cache: the shared response cache. spans: the trace sink, or None to disable tracing.
    absence: explains why a model has no endpoint, if its host is down.
    """

    def __init__(
        self,
        own: Callable[[str], RoutableEndpoint | None],
        others: Callable[[str], Mapping[str, RoutableEndpoint]],
        names: Callable[[], Mapping[str, str]],
        cache: Cache | None,
        spans: SpanRecorder | None,
        absence: Callable[[str], str] = lambda _: "",
    ) -> None:
        self._absence = absence
        self._local = own
        self._remote = others
        self._names = names
        self._spans = spans
        self._routes = ModelLoadBalancer(own, others)
        self._hedges: dict[str, Hedges] = {}
        self.attempt_limit = AttemptLimit()
        self._ask = with_sharing(partial(self.attempt_limit.ask, send=self._dispatch), cache, self.identity_of)
        self.retry_policy = ModelRetryPolicy()
        self.waits = RetryWaiters()

    def ask(self, call: Call) -> Awaitable[Answer]:
        """Send a request to any endpoint of its model."""
        span = None if self._spans is None else begin_span(self._spans, call)
        return self._ask(call) if span is None else answer_within(span, self._ask, call)

    async def try_each(self, call: Call, unknown: Callable[[str], MeshError]) -> Answer:
        """Try each endpoint once until one responds. Never backs off, since the caller can use another model."""
        # Skip model groups, or two groups could call each other in a cycle.
        failed = [target for target in self.endpoints_of(call.model) if target.offer().chooses]
        absence = self._absence(call.model)
        outcome: Answer | MeshError | None = Unreachable(absence) if absence else None
        if failed:
            outcome = UnknownMethod(f"{call.model} is itself a model group; list its models in any_of instead")
        holder = await self._routes.find_holder(call)
        while (chosen := self._choose(call, failed, holder)) is not None:
            failed.append(chosen.target)
            result: Answer | MeshError
            try:
                result = await chosen.answer(call)
            except MeshError as error:
                result = error
            if isinstance(result, Answer) and result.status < 400:
                return result
            is_miss = chosen.target.node_id != holder and may_be_stored_elsewhere(call, result)
            # The holder's failure is the one to report, and a full endpoint is worth waiting for.
            if outcome is None or not ((is_miss and holder is not None) or isinstance(outcome, Overloaded)):
                outcome = result
            if not is_miss and verdict_of(result, call) is Verdict.INVALID:
                outcome = result
                break
        if outcome is None:
            raise unknown(call.model)
        if isinstance(outcome, MeshError):
            raise outcome
        return outcome

    def _choose(
        self, call: Call, failed: Collection[RoutableEndpoint], holder: str | None = None
    ) -> _NamedEndpoint | None:
        if (route := self._routes.choose(call, failed, holder)) is None:
            return None
        target, send = route
        return _NamedEndpoint(target, send, f"{self._names().get(target.node_id, target.node_id)}/{call.model}")

    def endpoints_of(self, model: str) -> list[RoutableEndpoint]:
        """Return all endpoints of a model."""
        own = self._local(model)
        return [*self._remote(model).values(), *([own] if own is not None else [])]

    def identity_of(self, model: str) -> bytes:
        """Return the fingerprint of what answers a model's requests now, which is part of every cache key."""
        return combined_upstream(endpoint.offer() for endpoint in self.endpoints_of(model))

    def _dispatch(self, call: Call, this: Round) -> Awaitable[Answer]:
        if self._routes.may_hedge(call.model) and reference_of(call) is None and not this.is_repeat:
            used: list[RoutableEndpoint] = []
            hedges = self._hedges.setdefault(call.model, Hedges())
            first = partial(self._send_with_retry, call, this, used)
            return hedged(first, lambda: self._send_hedge(call, used), hedges)
        return self._send_with_retry(call, this, None)

    async def _send_with_retry(self, call: Call, this: Round, used: list[RoutableEndpoint] | None) -> Answer:
        holder = await self._routes.find_holder(call) if call.form != "chat" else None

        def choose(failed: Collection[_NamedEndpoint]) -> _NamedEndpoint | None:
            excluded = [one.target for one in failed]
            for one in failed:
                excluded += self._no_cheaper_than(one.target, call.model) if one.is_over_budget else ()
            chosen = self._choose(call, excluded, holder)
            if chosen is not None:
                tried.append(chosen)
                if used is not None:
                    used.append(chosen.target)
            return chosen

        async def pause(pause_s: float) -> None:
            last = tried[-1] if tried else None
            is_waiting_for_room = last is not None and last.is_busy  # other failures count as the task's time
            with clock_stopped(call.origin.mark) if is_waiting_for_room else nullcontext():
                await self.waits.pause(call.model, absence() or (last.last_failure if last else ""), pause_s)

        def absence() -> str:
            return "" if self._local(call.model) is not None else self._absence(call.model)

        tried: deque[_NamedEndpoint] = deque(maxlen=1)
        policy = replace(self.retry_policy, attempts=1) if this.is_repeat else self.retry_policy
        answer, _ = await request_with_retry(call, choose, policy, pause, absence, this.note_billed)
        return answer

    def _no_cheaper_than(self, refused: RoutableEndpoint, model: str) -> list[RoutableEndpoint]:
        """Return the endpoints that the same budgets would refuse too, or that would pay for the same cut again."""
        price = refused.offer().usd_out
        return [one for one in self.endpoints_of(model) if 0 < price <= one.offer().usd_out]

    def _send_hedge(self, call: Call, used: list[RoutableEndpoint]) -> Awaitable[Answer] | None:
        chosen = self._choose(call, used)
        return chosen.answer(call) if chosen is not None and chosen.target.is_free else None


class _NamedEndpoint:
    """Labels an endpoint's responses and errors with its name. last_failure: shown during backoff."""

    __slots__ = ("_send", "endpoint", "is_busy", "is_over_budget", "last_failure", "target")

    def __init__(self, target: RoutableEndpoint, send: Backend, endpoint: str) -> None:
        self.target = target
        self._send = send
        self.endpoint = endpoint
        self.last_failure = ""
        self.is_busy = False
        self.is_over_budget = False

    async def answer(self, call: Call) -> Answer:
        """Send the request to the endpoint."""
        try:
            answer = await self._send(call)
        except MeshError as error:
            self.is_busy = verdict_of(error) is Verdict.BUSY
            self.last_failure = format_wait_reason(self.endpoint, str(error))
            error.args = (f"{self.endpoint}: {error}",)
            raise
        if answer.status >= 400:
            verdict = verdict_of(answer)
            self.is_busy = verdict is Verdict.BUSY
            self.is_over_budget = verdict is Verdict.BUDGET
            problem = "refuses calls" if self.is_busy else "fails"
            self.last_failure = format_wait_reason(
                self.endpoint, f"{SERVER} {problem} ({summarize_error(answer.status, answer.body or b'')})"
            )
        answer.endpoint = answer.endpoint or self.endpoint  # a model group has already set the endpoint it chose
        return answer
