"""A model that is any of several others: who asks for it is answered by one of them.

Which one is `preferred` is decided elsewhere (`meshnode.node.controllers.model_choice`), by what is measured here; as
configured it is the first. If it can't answer, the others are asked in their order. Now and then a call goes to another
one, so that its figures are not those of yesterday: that is how a model which was slow once gets its calls back.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from time import monotonic

import msgspec

from meshnode.core.config.models import ModelSettings
from meshnode.errors import MeshError
from meshnode.models.advertisements import Offer, OfferState, next_version
from meshnode.models.endpoint_statistics import Figures, with_figures
from meshnode.models.request_types import Answer, Call, Usage
from meshnode.models.upstream_errors import may_do_better_elsewhere

TRY_S = 20.0  # a model is tried again so long after its last call
TRY_ONE_IN = 20  # calls; never more than this share goes to another than the preferred one
FIRST = 3  # so many calls are tried sooner: one alone tells nothing
WEIGHT = 0.15  # of the newest call in a smoothed figure
OLD_WEIGHT = 0.5  # and where the call before was long ago


class Seen:
    """What calls to one of the models were like. took_s: the usual time; usd: the usual price; failed: a share."""

    def __init__(self) -> None:
        self.calls = 0
        self.took_s = self.usd = self.failed = 0.0
        self.at = -TRY_S
        self._under_way: deque[float] = deque()

    def began(self, at: float) -> None:
        """A call was made."""
        self.at = at
        self._under_way.append(at)

    def ended(self, began: float, at: float, *, well: bool | None, usd: float = 0.0) -> None:
        """It is over. well: None if nothing can be told of it."""
        self._under_way.remove(began)
        if well is None:
            return
        self.calls += 1
        weight = max(1 / self.calls, OLD_WEIGHT if began - self.at > TRY_S / 2 else WEIGHT)
        self.failed += weight * ((not well) - self.failed)
        if well:
            self.took_s += weight * (at - began - self.took_s)
            self.usd += weight * (usd - self.usd)

    def took(self, now: float) -> float:
        """The same, but at least as long as a call that is under way has taken by now, if it is longer than usual."""
        return max(self.took_s, now - self._under_way[0]) if self._under_way else self.took_s


class Chooser:
    """One such model of this node. ask: asks each endpoint of a model once. price_of: dollars for a call's tokens."""

    def __init__(
        self,
        name: str,
        settings: ModelSettings,
        node_id: str,
        changed: Callable[[], None],
        ask: Callable[[Call], Awaitable[Answer]],
        price_of: Callable[[str, Usage], float],
    ) -> None:
        self.name = name
        self.node_id = node_id
        self.settings = settings
        self.figures = Figures(changed)
        self.preferred = settings.any_of[0]
        self.tries = False  # whether others may be tried, which costs some calls time or money
        self.seen = {model: Seen() for model in settings.any_of}
        self.on_call: Callable[[], None] | None = None
        self._ask = ask
        self._price_of = price_of
        self._since_try = 0
        self._version = 0
        self._backend = with_figures(self._answer, self.figures)

    def answer(self, call: Call) -> Awaitable[Answer]:
        """Have one of the models answer."""
        return self._backend(call)

    async def _answer(self, call: Call) -> Answer:
        outcome: Answer | MeshError | None = None
        for model in self._order():
            try:
                outcome = await self.ask_one(model, call)
            except MeshError as error:
                outcome = error
                continue
            if not may_do_better_elsewhere(outcome.status):
                break
        assert outcome is not None, "there is at least one model"
        if isinstance(outcome, MeshError):
            raise outcome
        return outcome

    async def ask_one(self, model: str, call: Call) -> Answer:
        """Have this model answer, and see how it does. Raises as `Models.ask` does."""
        seen, began = self.seen[model], monotonic()
        seen.began(began)
        self._looked_at()
        try:
            answer = await self._ask(msgspec.structs.replace(call, model=model))
        except BaseException as error:
            seen.ended(began, monotonic(), well=False if isinstance(error, MeshError) else None)
            self._looked_at()
            raise
        is_callers_fault = 400 <= answer.status < 500 and not may_do_better_elsewhere(answer.status)
        well = None if is_callers_fault else answer.status < 400

        def over(error: BaseException | None, usage: Usage | None) -> None:
            usd = self._price_of(model, usage) if usage is not None else 0.0
            seen.ended(began, monotonic(), well=well and error is None, usd=usd)
            self._looked_at()

        answer.when_read(over)
        return answer

    def _looked_at(self) -> None:
        if self.on_call is not None:
            self.on_call()

    def _order(self) -> list[str]:
        """Whom to ask, one after the other."""
        others = [model for model in self.settings.any_of if model != self.preferred]
        self._since_try += 1
        if self.tries and others and self._since_try >= TRY_ONE_IN:
            longest_ago = min(others, key=lambda model: self.seen[model].at)
            seen = self.seen[longest_ago]
            if seen.calls < FIRST or monotonic() - seen.at >= TRY_S:
                self._since_try = 0
                return [longest_ago, self.preferred, *(model for model in others if model != longest_ago)]
        return [self.preferred, *others]

    @property
    def state(self) -> OfferState:
        """It has no server that could fail."""
        return "ok"

    @property
    def is_free(self) -> bool:
        """Whether it takes a call."""
        return True

    def try_again(self) -> bool:
        """It keeps no call away."""
        return False

    def offer(self) -> Offer:
        """What the mesh is told of it."""
        figures = self.figures
        self._version = next_version(self._version)
        return Offer(
            self.name,
            self._version,
            places=self.settings.parallel,
            in_flight=figures.in_flight,
            first_token_ms=round(figures.first_token_s * 1000, 1),
            tokens_s=round(figures.tokens_s, 1),
            answered=figures.answered,
            failed=figures.failed,
            chooses=True,
        )

    def is_as(self, other: object) -> bool:
        """Whether the two choose among the same models in the same way."""
        return isinstance(other, Chooser) and self.settings == other.settings

    async def retire(self) -> None:
        """It is no longer offered: wait for the calls it has."""
        await self.figures.idle()

    async def aclose(self) -> None:
        """It holds nothing."""
