"""Sends a job's requests at the lowest price that their model offers, and writes the receipt."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from consensus.machines.ledger import NANO
from meshnode.core.config.models import ModelSettings
from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError, Overloaded
from meshnode.jobs.economy.cache_marks import CacheMarks, Plan
from meshnode.jobs.economy.prompts import Prompt, may_mark
from meshnode.jobs.receipt import Receipt
from meshnode.jobs.replay.named_servers import NamedCall
from meshnode.jobs.startup._meshnode_redirect import ECONOMY_VARIABLE, STATELESS_HEADER, TIMEOUT_HEADER
from meshnode.models.endpoints.billable import on_sent
from meshnode.models.json_bodies import with_fields
from meshnode.models.limits.prices import Price, price_of
from meshnode.models.request_types import Answer, Backend, Call, Usage, UsageDetails
from meshnode.models.responses.held_streams import read_whole
from meshnode.models.responses.usage_types import FLEX_QUEUE_S
from meshnode.models.responses.verdicts import Verdict, verdict_of

CLIENT_TIMEOUT_S = 600.0  # that of DSPy and the vendors' SDKs
WRITE_WAIT_S = 120.0
FLEX_PAUSES_S = (0.5, 1.0, 2.0)
#: An abandoned flex request may be billed, and takes one credit. A flex response earns one, a standard one a little.
FIRST_FLEX_CREDIT, MAX_FLEX_CREDIT, STANDARD_CREDIT = 2.0, 16.0, 0.04
_FORMS = ("chat", "responses", "messages", "gemini")
_WITHOUT_FLEX = ("gemini-1", "gemini-2.0", "gemma")
_ABOUT_TIER, _ABOUT_CACHE = re.compile(rb"tier|flex", re.I), re.compile(rb"cache_(?:control|breakpoint|options)")


@dataclass
class _Route:
    """The discounts of one model at one server. marks: None if it takes none. is_full: its flex tier keeps refusing."""

    price: Price
    has_flex: bool
    marks: CacheMarks | None
    is_full: bool = False
    flex_credit: float = FIRST_FLEX_CREDIT


@dataclass
class _Changes:
    """The changes to one request. marked: its body with cache marks. is_abandoned: a flex attempt took too long."""

    route: _Route
    plan: Plan | None = None
    marked: bytes | None = None
    is_flex: bool = False
    is_abandoned: bool = False


class Economy:
    """One attempt's economy mode.

    flex_for_s: how long it uses flex tiers; with None, requests go out unchanged. upstreams_of: returns the upstream
    models behind a name in the mesh. is_stopping: set once no new request may be paid for.
    """

    def __init__(
        self,
        flex_for_s: float | None,
        receipt: Receipt,
        upstreams_of: Callable[[str], Awaitable[set[str]]],
        is_stopping: asyncio.Event,
    ) -> None:
        self._now = asyncio.get_running_loop().time
        self._is_on, self._flex_until = flex_for_s is not None, self._now() + (flex_for_s or 0.0)
        self._receipt, self._upstreams_of, self._is_stopping = receipt, upstreams_of, is_stopping
        self._routes: dict[tuple[str, str, str], _Route | None] = {}
        self.environment = {ECONOMY_VARIABLE: "1"} if (flex_for_s or 0.0) > 0 else {}

    async def send(self, call: Call, headers: Mapping[bytes, bytes], ask: Backend) -> Answer:
        """Send a request through `ask`, like a `Backend`. headers: those of the script's client."""
        if not self._is_on:
            response = await ask(call)
            is_paid = response.body is None or (response.usage is not None and response.usage.money)
            route = await self._route_of(call) if is_paid else None
            if route is not None and (_may_use_flex(call, route) or (route.marks is not None and may_mark(call))):
                response.when_read(self._count_eligible)
            return response
        changes = None if (route := await self._route_of(call)) is None else _Changes(route)
        response = await (ask(call) if changes is None else self._send_marked(call, changes, headers, ask))
        response.when_read(partial(self._count, changes))
        return response

    async def _route_of(self, call: Call) -> _Route | None:
        """Return the discounts of a request's model, or None if it has none or the request must not change."""
        named = call if isinstance(call, NamedCall) else None
        try:
            is_generation = b"enerateContent" in bytes(call.fields.get("method", b"generateContent"))
        except InvalidInput:  # the server reports it
            return None
        if call.form not in _FORMS or not is_generation or (named is not None and named.is_signed):
            return None
        if (key := (named.origin_url if named else "", call.model, call.form)) not in self._routes:
            if not (names := {call.model} if named else await self._upstreams_of(call.model)):
                return None
            self._routes.setdefault(key, await asyncio.to_thread(_route_for, *names) if len(names) == 1 else None)
        return self._routes[key]

    async def _send_marked(self, call: Call, changes: _Changes, headers: Mapping[bytes, bytes], ask: Backend) -> Answer:
        """Half of the client's timeout is for waiting, which leaves the other half to the standard tier."""
        marks, wait_s = changes.route.marks, min(_timeout_s(headers) / 2, FLEX_QUEUE_S)
        deadline, response = min(self._now() + wait_s, self._flex_until), None
        if marks is not None and may_mark(call):
            with suppress(InvalidInput, RecursionError):  # the server reports such a body
                prompt = Prompt(call, is_claude=marks.is_claude, is_stateless=STATELESS_HEADER.encode() in headers)
                changes.plan = await marks.plan(prompt, min(wait_s / 2, WRITE_WAIT_S))
                changes.marked = prompt.body(changes.plan.marks) if changes.plan.marks else None
        try:
            response = await self._send_with_fallback(call, changes, deadline, ask)
            return response
        finally:
            if marks is not None and changes.plan is not None:
                marks.finish(changes.plan, response)

    async def _send_with_fallback(self, call: Call, changes: _Changes, deadline: float, ask: Backend) -> Answer:
        route, response = changes.route, None
        if _may_use_flex(call, changes.route) and route.flex_credit > 0:
            response = await self._send_flex(call, changes, deadline, ask)
        changes.is_flex = response is not None
        if response is None:
            self._check_stopping()
            route.flex_credit = min(route.flex_credit + STANDARD_CREDIT, MAX_FLEX_CREDIT)
            response = await ask(
                replace(call, body=changes.marked, original_body=call.body) if changes.marked else call
            )
        if not ((changes.is_flex or changes.marked) and _is_rejection(response)):
            return response
        error, original = response.body or b"", await ask(call)
        if original.status < 400:
            has_marks = changes.marked or (changes.plan is not None and changes.plan.skips_end)
            if changes.is_flex and (not has_marks or _ABOUT_TIER.search(error)):
                route.has_flex = False
            elif route.marks is not None:
                route.marks.is_rejected = True
        changes.is_flex, changes.marked = False, None
        if changes.plan is not None:
            changes.plan.entries = []
        return original

    async def _send_flex(self, call: Call, changes: _Changes, deadline: float, ask: Backend) -> Answer | None:
        """Return the flex tier's response, or None to fall back. A stream is read first, since it may be queued too."""
        route, fields = changes.route, dict[str, object]()
        fields["serviceTier" if call.form == "gemini" else "service_tier"] = "flex"
        if changes.plan is not None and changes.plan.skips_end:  # at half price, even a wrong guess costs no more
            fields["prompt_cache_options"] = {"mode": "explicit"}
        body = with_fields(changes.marked or call.body, fields)
        for pause_s in (0.0, *(() if route.is_full else FLEX_PAUSES_S)):
            if self._now() + pause_s >= deadline:
                return None
            await asyncio.sleep(pause_s)
            self._check_stopping()
            on_sent.set(sent := asyncio.Event())
            try:
                async with asyncio.timeout_at(deadline):
                    flex = replace(call, body=body, original_body=call.body, has_fallback=True)
                    response = await read_whole(await ask(flex))
            except BudgetUsedUp:
                raise
            except (MeshError, TimeoutError) as error:
                if not sent.is_set() or (isinstance(error, MeshError) and not verdict_of(error).may_be_billed):
                    continue
                changes.is_abandoned, route.flex_credit = True, route.flex_credit - 1
                return None
            if response.status < 400:
                route.is_full, route.flex_credit = False, min(route.flex_credit + 1, MAX_FLEX_CREDIT)
            if response.status < 400 or verdict_of(response) is Verdict.BUDGET or _is_rejection(response):
                return response
        route.is_full = True
        return None

    def _check_stopping(self) -> None:
        if self._is_stopping.is_set():
            raise Overloaded("the job is stopping, so it sends no new request")

    def _count_eligible(self, _: BaseException | None, usage: Usage | None) -> None:
        if usage is not None and not usage.estimated:
            self._receipt.eligible_usd += (usage.money or 0) / NANO

    def _count(self, changes: _Changes | None, _: BaseException | None, usage: Usage | None) -> None:
        """Add a response to the receipt. Other amounts are derived from its cost, so that configured prices apply."""
        if usage is None or not usage.money:
            return
        receipt, usd, details = self._receipt, usage.money / NANO, usage.details or UsageDetails()
        receipt.responses += 1
        if details.tier == "flex":
            receipt.flex_responses += 1
        receipt.input_tokens += usage.prompt
        receipt.cached_tokens += usage.cached
        usual = abandoned = None
        if changes is not None:
            cached, written = usage.cached, details.written
            if (plan := changes.plan) is not None and (changes.marked or (changes.is_flex and plan.skips_end)):
                cached, written = plan.without_marks(usage)
            tier = "" if changes.is_flex else details.tier
            price, listed = changes.route.price.of, changes.route.price.of(usage) or 1
            usual = price(replace(usage, cached=cached, details=UsageDetails(written, tier=tier))) / listed
            if changes.is_abandoned:
                abandoned = price(replace(usage, details=replace(details, tier="flex"))) / listed
        receipt.usd += usd * (1 + (abandoned or 0.0))
        receipt.usual_usd += usd * (usual or 1.0)


def _route_for(upstream: str) -> _Route | None:
    if (price := price_of(upstream, ModelSettings())) is None or price.listed is None:
        return None
    name = price.listed.info.id
    has_flex = price.rates("flex", 0)["output_mtok"] < price.output and not name.startswith(_WITHOUT_FLEX)
    marks = CacheMarks(is_claude="claude" in name) if price.charges_writes else None
    return _Route(price, has_flex, marks) if has_flex or marks is not None else None


def _may_use_flex(call: Call, route: _Route) -> bool:
    """A script's own tier wins, and a background request reports no usage."""
    names = ("service_tier", "serviceTier", "background")
    return route.has_flex and all(bytes(call.fields.get(name, b"null")) in (b"null", b"false") for name in names)


def _is_rejection(response: Answer) -> bool:
    """Return whether an added field may have caused an error response."""
    if response.status < 400 or (verdict := verdict_of(response)) is Verdict.BUDGET:
        return False
    is_named = b"service_tier" in (error := response.body or b"") or _ABOUT_CACHE.search(error) is not None
    return not verdict.is_transient or (verdict.may_be_billed and is_named)


def _timeout_s(headers: Mapping[bytes, bytes]) -> float:
    """Return the client's timeout, as the hooks or the SDKs of OpenAI and Anthropic state it."""
    with suppress(ValueError):
        stated = float(headers.get(TIMEOUT_HEADER.encode()) or headers.get(b"x-stainless-read-timeout", b""))
        return stated if stated > 0 else CLIENT_TIMEOUT_S
    return CLIENT_TIMEOUT_S
