"""Sizes budget reservations, and limits the concurrency of requests whose cost has no known bound.

A text request with a maximum output reserves its worst case. Any other request reserves an estimate and can overshoot
the budget, so these start slowly: as many as the budget covers at their worst, but at least one, plus one for each
response that stayed within its reservation.

This applies separately to each kind of request, budget and endpoint, and starts over when a response exceeds its
reservation. Adding an output limit would bound the cost, but vendors count it against the context window and the tokens
a minute, which breaks requests that work without it.

The worst case counts a token for each byte, four times too many for English. For a long prompt, that would strand
dollars of a budget, so `admission` falls back on an estimate where that bound does not fit.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import Counter
from typing import Literal, TypeAlias

from msgspec.structs import replace

from meshnode.models.limits.prices import Price
from meshnode.models.limits.request_profile import RequestProfile
from meshnode.models.limits.token_estimator import DECAY, TokenEstimator
from meshnode.models.request_types import Usage, UsageDetails

#: The part of a request's cost that has no known bound.
Risk: TypeAlias = Literal["none", "output", "media", "hidden input"]

MAX_CONCURRENT: dict[Risk, int] = {"output": 64, "media": 16, "hidden input": 4}
_CONTEXT_TOKENS = 1_000_000  # assumed for a model whose context window is not listed
_TOOL_PROMPT_TOKENS = 2000  # vendors add instructions to a request that has tools
_EXCESS_S = 600.0  # an excess expires, or it could reject all the requests that would correct it


class Reservations:
    """One endpoint's reservation policy. Amounts are in nanodollars."""

    def __init__(self, price: Price, estimator: TokenEstimator) -> None:
        self._price = price
        self._estimator = estimator
        self._context = (price.listed and price.listed.info.context_window) or _CONTEXT_TOKENS
        self._caches_implicitly = price.listed is not None and "claude" not in price.listed.info.id
        self._excess: dict[Risk, tuple[int, float]] = {}  # the largest recent cost above `estimate`, and its expiry
        self._allowed = dict.fromkeys(MAX_CONCURRENT, 1)
        self._running: Counter[tuple[str, Risk]] = Counter()  # by account
        self._released = asyncio.Event()

    def risk(self, profile: RequestProfile) -> Risk:
        """Classify a request."""
        if profile.has_hidden_input or self._estimator.history(profile) is None:
            return "hidden input"
        if profile.media_tokens:
            return "media"
        return "output" if profile.max_output is None else "none"

    def estimate(self, profile: RequestProfile) -> int:
        """Return the highest cost that the request itself indicates."""
        return self._cost(profile, self._prompt(profile), self._estimator.longest_output(profile))

    def visible_cost(self, profile: RequestProfile, output: int) -> int:
        """Return the estimate of a request whose number of output tokens is known."""
        return self._cost(profile, self._prompt(profile), output)

    def unfinished_cost(self, profile: RequestProfile, reported: Usage, output: int, excess: int) -> int:
        """Return the cost of a request without final usage, for an assumed number of output tokens."""
        if reported.prompt and self.risk(profile) != "hidden input":
            return self._price.of(replace(reported, completion=output))
        return self.visible_cost(profile, output) + excess

    def if_lost(self, profile: RequestProfile, estimate: int) -> int:
        """Return the part of a request's estimate to charge if a crash loses its response."""
        output = self._estimator.generous_output
        if output is None or (profile.max_output is not None and profile.max_output <= output):
            return estimate
        return min(estimate, self._cost(profile, self._prompt(profile), output * profile.choices))

    def affordable_output(self, profile: RequestProfile, money: int) -> int:
        """Return the highest output limit, up to the request's own, whose estimate is within an amount; -1 if none."""
        limits = range(self._estimator.longest_output(profile) // profile.choices + 1)
        return bisect_right(limits, money, key=lambda limit: self.estimate(replace(profile, max_output=limit))) - 1

    def excess(self, now_s: float, risk: Risk) -> int:
        """Return the amount by which similar requests have recently exceeded their estimate."""
        excess, expires_s = self._excess.get(risk, (0, 0.0))
        return excess if now_s < expires_s else 0

    def learn(self, now_s: float, risk: Risk, *, estimate: int, reserved: int, cost: int) -> None:
        """Adapt to the actual cost of a request."""
        if risk != "output" and (cost > estimate or risk in self._excess):  # the estimator tracks output
            self._excess[risk] = max(cost - estimate, int(self.excess(now_s, risk) * DECAY)), now_s + _EXCESS_S
        if risk != "none":
            self._allowed[risk] = 1 if cost > reserved else min(self._allowed[risk] + 1, MAX_CONCURRENT[risk])

    def try_acquire(self, account: str, risk: Risk, profile: RequestProfile, left: int) -> bool:
        """Take a slot if one is free. A request whose worst case is covered by what is `left` always gets one."""
        running = self._running[account, risk]
        earned = self._allowed[risk]
        if running >= earned:
            covered = left // max(1, self.worst_case(profile))
            if running >= max(covered, min(covered + earned - 1, MAX_CONCURRENT[risk])):
                return False
        self._running[account, risk] += 1
        return True

    def worst_case(self, profile: RequestProfile) -> int:
        """Return the cost of a request of unknown cost with the longest possible prompt and output."""
        prompt = self._prompt(profile) if self.risk(profile) == "output" else self._context
        output = self._estimator.max_output if profile.max_output is None else profile.max_output
        return self._cost(profile, prompt, output * profile.choices)

    def release(self, account: str, risk: Risk) -> None:
        """Free a slot."""
        self._running[account, risk] -= 1
        if not self._running[account, risk]:
            del self._running[account, risk]
        self._released.set()
        self._released.clear()

    async def released(self) -> None:
        """Wait for the next `release`."""
        await self._released.wait()

    def _prompt(self, profile: RequestProfile) -> int:
        text = profile.text_tokens or profile.text_bytes  # a token is at least a byte
        if profile.has_tools:
            text += _TOOL_PROMPT_TOKENS
        if not (profile.media_tokens or profile.previous_response):
            return text
        return text + 2 * self._estimator.media(profile) + (self._estimator.history(profile) or 0)

    def _cost(self, profile: RequestProfile, prompt: int, output: int) -> int:
        details = UsageDetails(
            written=prompt if self._caches_implicitly or profile.cache_prefix is not None else 0,
            written_1h=prompt if profile.caches_for_an_hour else 0,
            written_12h=prompt if profile.caches_for_12_hours else 0,
            media={"output_audio": output} if profile.has_audio_output else {},
            tier="" if profile.tier == "flex" else profile.tier,  # a discount is not guaranteed
            us_only=profile.us_only,
        )
        return self._price.of(Usage(prompt, output, details=details))
