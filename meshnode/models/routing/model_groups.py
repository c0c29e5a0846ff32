"""Model groups (`any_of`): one name whose requests are served by any of several models.

`meshnode.node.controllers.model_choice` sets the `preferred` model from the statistics collected here; initially it is
the first. If it fails or has no room, the others are tried in order; a request queues only if none has room. An
occasional request explores another model to refresh its statistics.

A model that would be preferred if it were not failing or slower than usual is explored on a timer even
under light traffic, and one good response restores its statistics, so it regains its traffic soon after it recovers.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable
from time import monotonic

import msgspec

from meshnode.core.config.models import ModelSettings
from meshnode.errors import MeshError, Overloaded
from meshnode.models.endpoints.statistics import EndpointStatistics, with_statistics
from meshnode.models.request_types import UNMETERED, Answer, Call, Usage
from meshnode.models.responses.verdicts import Verdict, may_retry_here, verdict_of
from meshnode.models.routing.advertisements import Offer, OfferState, combined_upstream, next_version
from meshnode.models.routing.stored_responses import IssuedIds, may_be_stored_elsewhere, reference_of

EXPLORE_INTERVAL_S = 20.0  # explore a model this long after its last request
EXPLORE_ONE_IN = 20  # at most one in this many requests explores
RECHECK_INTERVAL_S, RECHECK_ONE_IN = 20.0, 2  # the same limits for a degraded model
MIN_SAMPLES = 3  # explore sooner until a model has this many samples
WEIGHT = 0.15  # weight of the newest sample in a moving average
OLD_WEIGHT = 0.5  # weight when the previous sample is old
DEGRADED_SLOWDOWN = 2.0  # relative to the model's own best average latency
DEGRADED_FAILURE_RATE = 0.1


class GroupMemberStatistics:
    """Moving averages for one group member: latency (`took_s`), cost (`usd`) and failure rate (`failed`)."""

    def __init__(self) -> None:
        self.calls = 0
        self.took_s = self.usd = self.failed = 0.0
        self.at = -EXPLORE_INTERVAL_S
        self.best_took_s = math.inf  # the lowest average latency so far
        self._in_flight: deque[float] = deque()
        self._sampled_at = self._succeeded_at = -math.inf  # start times of the latest such requests

    def began(self, at: float) -> None:
        """Record the start of a request."""
        self.at = at
        self._in_flight.append(at)

    def ended(self, began: float, at: float, *, succeeded: bool | None, usd: float = 0.0) -> None:
        """Record the end of a request. `succeeded` is None if the outcome says nothing about the model."""
        self._in_flight.remove(began)
        if succeeded is None:
            return
        self.calls += 1
        is_old = began - self._sampled_at > EXPLORE_INTERVAL_S / 2
        self._sampled_at = max(self._sampled_at, began)
        weight = max(1 / self.calls, OLD_WEIGHT if is_old else WEIGHT)
        is_better = self.failed > DEGRADED_FAILURE_RATE or DEGRADED_SLOWDOWN * (at - began) < self.took_s
        if succeeded and ((is_old and is_better) or self.best_took_s == math.inf):
            self.took_s, self.usd = at - began, usd  # the averages describe a past incident, or no response yet
            self.failed = 0.0 if is_old else self.failed
        failure = 0.0 if succeeded else 1.0
        self.failed += weight * (failure - self.failed)
        if succeeded:
            self.took_s += weight * (at - began - self.took_s)
            self.usd += weight * (usd - self.usd)
            self.best_took_s = min(self.best_took_s, self.took_s)
            self._succeeded_at = max(self._succeeded_at, began)

    @property
    def is_degraded(self) -> bool:
        """Whether the model is failing or much slower than it has been."""
        return self.failed > DEGRADED_FAILURE_RATE or self.took_s > DEGRADED_SLOWDOWN * self.best_took_s

    @property
    def is_idle(self) -> bool:
        """Whether no request is in flight."""
        return not self._in_flight

    def took(self, now: float) -> float:
        """Return the average latency, or the age of the oldest in-flight request if that is higher.

        A request that a later one has overtaken does not count: it may have hung since an outage.
        """
        is_stalled = self._in_flight and self._in_flight[0] >= self._succeeded_at
        return max(self.took_s, now - self._in_flight[0]) if is_stalled else self.took_s


class ModelGroup:
    """A local model group. ask: tries each endpoint of a model once. price_of: converts usage to dollars.

    offers_of: returns the offers of a model's endpoints, excluding groups.
    """

    def __init__(
        self,
        name: str,
        settings: ModelSettings,
        node_id: str,
        changed: Callable[[], None],
        ask: Callable[[Call], Awaitable[Answer]],
        price_of: Callable[[str, Usage], float],
        offers_of: Callable[[str], list[Offer]] = lambda _: [],
    ) -> None:
        self.name = name
        self.node_id = node_id
        self.settings = settings
        self.statistics = EndpointStatistics(changed)
        self.preferred = settings.any_of[0]
        self.tries = False  # whether to explore other models, at some cost in time or money
        self.seen = {model: GroupMemberStatistics() for model in settings.any_of}
        self.on_call: Callable[[], None] | None = None
        self._ask = ask
        self._price_of = price_of
        self._since_try = 0
        self._version = 0
        self._offers_of = offers_of
        self._issued = IssuedIds()
        self._backend = with_statistics(self._answer, self.statistics)

    def answer(self, call: Call) -> Awaitable[Answer]:
        """Send a request to the group's models until one responds."""
        return self._backend(call)

    async def holds(self, reference: str) -> bool:
        """Return whether this group issued a Responses API id."""
        return self._issued.issuer(reference) is not None

    async def _answer(self, call: Call) -> Answer:
        reference = reference_of(call)
        issuer = self._issued.issuer(reference) if reference is not None else None
        models = self._order() if issuer is None else [issuer]
        at_once = call if len(models) == 1 else msgspec.structs.replace(call, may_wait=False)
        outcomes: dict[str, Answer | MeshError] = {}
        for model in models:
            outcome = outcomes[model] = await self._outcome(model, at_once)
            if _is_final(call, outcome):
                return _result(outcome)
        full = {model: one.retry_after_s for model, one in outcomes.items() if isinstance(one, Overloaded)}
        if at_once is not call:
            for model in sorted(full, key=full.__getitem__):
                outcome = outcomes[model] = await self._outcome(model, call)
                if _is_final(call, outcome):
                    return _result(outcome)
        # Prefer a failure that the originating node will retry.
        return _result(max(reversed(outcomes.values()), key=lambda one: may_retry_here(one, verdict_of(one, call))))

    async def _outcome(self, model: str, call: Call) -> Answer | MeshError:
        try:
            response = await self.ask_one(model, call)
        except MeshError as error:
            return error
        if call.form == "responses":
            self._issued.track(response, model)
        return response

    async def ask_one(self, model: str, call: Call) -> Answer:
        """Send a request to one model and record the outcome. Raises the same errors as `Models.ask`."""
        if call.form in UNMETERED:  # says nothing about the model's speed or cost
            return await self._ask(msgspec.structs.replace(call, model=model))
        seen, began = self.seen[model], monotonic()
        seen.began(began)
        self._notify()
        try:
            answer = await self._ask(msgspec.structs.replace(call, model=model))
        except BaseException as error:
            is_full = isinstance(error, Overloaded) and not call.may_wait
            is_fault = verdict_of(error).blame != "request" and not is_full
            seen.ended(began, monotonic(), succeeded=False if is_fault else None)
            self._notify()
            raise
        is_callers_fault = answer.status >= 400 and not verdict_of(answer).is_outage
        succeeded = None if is_callers_fault else answer.status < 400

        def on_done(error: BaseException | None, usage: Usage | None) -> None:
            usd = self._price_of(model, usage) if usage is not None else 0.0
            seen.ended(began, monotonic(), succeeded=succeeded and error is None, usd=usd)
            self._notify()

        answer.when_read(on_done)
        return answer

    def _notify(self) -> None:
        if self.on_call is not None:
            self.on_call()

    def _order(self) -> list[str]:
        """Return the models in the order to try them."""
        others = [model for model in self.settings.any_of if model != self.preferred]
        self._since_try += 1
        due = [model for model in others if self._should_explore(self.seen[model])] if self.tries else []
        if not due:
            return [self.preferred, *others]
        self._since_try = 0
        explored = min(due, key=lambda model: self.seen[model].at)
        return [explored, self.preferred, *(model for model in others if model != explored)]

    def _should_explore(self, member: GroupMemberStatistics) -> bool:
        unused_s = monotonic() - member.at
        if self._since_try >= EXPLORE_ONE_IN:
            return unused_s >= EXPLORE_INTERVAL_S or member.calls < MIN_SAMPLES
        is_due = self._since_try >= RECHECK_ONE_IN and unused_s >= RECHECK_INTERVAL_S
        if not (is_due and member.is_degraded and member.is_idle):
            return False
        preferred, second_usd = self.seen[self.preferred], self.settings.second_usd
        best_took_s = 0.0 if member.best_took_s == math.inf else member.best_took_s
        return member.usd + best_took_s * second_usd < preferred.usd + preferred.took_s * second_usd

    @property
    def state(self) -> OfferState:
        """Always "ok", since a group has no server of its own."""
        return "ok"

    @property
    def is_free(self) -> bool:
        """Always True, since a group has no concurrency limit."""
        return True

    def try_again(self) -> bool:
        """Return False, since a group has no cooldown to clear."""
        return False

    def offer(self) -> Offer:
        """Return a fresh advertisement for this group."""
        stats = self.statistics
        self._version = next_version(self._version)
        members = [offer for model in self.settings.any_of for offer in self._offers_of(model)]
        return Offer(
            self.name,
            self._version,
            places=self.settings.parallel,
            in_flight=stats.in_flight,
            first_token_ms=round(stats.first_token_s * 1000, 1),
            tokens_s=round(stats.tokens_s, 1),
            answered=stats.answered,
            failed=stats.failed,
            chooses=True,
            upstream=combined_upstream(members),
            timeout_s=sum(offer.timeout_s for offer in members),
        )

    def has_same_settings(self, other: object) -> bool:
        """Return whether both groups have the same settings."""
        return isinstance(other, ModelGroup) and self.settings == other.settings

    async def retire(self) -> None:
        """Wait for in-flight requests after the group is removed."""
        await self.statistics.idle()

    async def aclose(self) -> None:
        """Do nothing, since a group holds no resources."""


def _is_final(call: Call, outcome: Answer | MeshError) -> bool:
    """Return whether a request has succeeded, or would fail on every model."""
    if isinstance(outcome, Answer) and outcome.status < 400:
        return True
    return verdict_of(outcome, call) is Verdict.INVALID and not may_be_stored_elsewhere(call, outcome)


def _result(outcome: Answer | MeshError) -> Answer:
    if isinstance(outcome, MeshError):
        raise outcome
    return outcome
