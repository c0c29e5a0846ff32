"""Sends a job's model requests, and waits out the failures that the script should not see."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from urllib.parse import urlsplit

from meshnode.core.backoff import backoff_delay
from meshnode.core.config.vendors import vendor_of
from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError, NoLeader, UnknownMethod
from meshnode.gateway.error_formats import Refused
from meshnode.jobs.economy.mode import Economy
from meshnode.jobs.replay.flights import Flight
from meshnode.jobs.replay.interruption import Interruption
from meshnode.jobs.replay.named_servers import NamedCall, NamedServers
from meshnode.jobs.replay.probes import minimal_probe
from meshnode.jobs.replay.vendor_routes import JobVariables
from meshnode.jobs.startup._meshnode_redirect import is_loopback
from meshnode.models.limits.price_list import spelling_hint
from meshnode.models.middleware.attempt_limit import FAILURES_TO_BLAME, AttemptLimit
from meshnode.models.python_api import exception_for
from meshnode.models.request_types import UNMETERED, Answer, Call, with_changes
from meshnode.models.responses.verdicts import VERDICT, Verdict, verdict_of
from meshnode.models.service import Models

FIRST_PAUSE_S = 1.0
MAX_PAUSE_S = 15.0


class Remedy(Enum):
    """The handling of a failure."""

    DELIVER = auto()  # the request is at fault, and the script gets the error
    WAIT = auto()  # an outage, in which requests are free
    PROBE = auto()  # a server error, which may be an outage or caused by this request
    STOP = auto()  # the job cannot continue until somebody changes its budget or a price


def diagnose(outcome: Answer | MeshError, *, is_known_model: bool, is_own_key: bool) -> tuple[MeshError, Remedy]:
    """Classify an error or an error response.

    is_known_model: the model has been available to this job. is_own_key: the job supplied the provider key, so
    nobody can replace it.
    """
    error = outcome if isinstance(outcome, MeshError) else exception_for(outcome, outcome.body or b"")
    match verdict := verdict_of(outcome):
        case Verdict.BUDGET:  # used up, or impossible to enforce without a price
            if isinstance(error, BudgetUsedUp):
                return error, Remedy.STOP
            return InvalidInput(str(error), reason=error.reason), Remedy.STOP
        case Verdict.MISSING if not is_known_model:
            return error, Remedy.DELIVER
        case Verdict.KEY_REJECTED if is_own_key:
            return error, Remedy.DELIVER
        case Verdict.FAILED | Verdict.BREAKS_SERVER:
            return error, Remedy.PROBE
    return error, Remedy.WAIT if verdict.is_outage else Remedy.DELIVER


class Sender:
    """Sends requests with the mesh's provider keys or the job's own. offered: the mesh's models at the start."""

    def __init__(
        self,
        models: Models,
        variables: JobVariables,
        interruption: Interruption,
        may_spend: Callable[[], Awaitable[bool]],
        economy: Economy,
    ) -> None:
        self._economy = economy
        self._is_in_place = variables.shell is not None
        self._may_spend = may_spend
        self._models = models
        self._own_models = models.with_keys(variables.provider_variables)
        self._named_servers = NamedServers(models)
        self._named_limits = defaultdict[str, AttemptLimit](AttemptLimit)  # by server
        self._failed_run: str | None = None
        self._interruption = interruption
        self._probes: dict[str, Call] = {}  # by model: the latest request that it answered
        self.offered = {offer.model for _, offer in models.offers() if offer.answered or not offer.failed}
        self.offered |= {name.removesuffix(":latest") for name in self.offered}
        self._known_models = set(self.offered)
        self._working_models = {offer.model for _, offer in models.offers() if offer.answered}

    def note_success(self, call: Call) -> None:
        """Remember that a request has been answered, now or in an earlier attempt."""
        self._known_models.add(_endpoint_of(call))
        self._working_models.add(_endpoint_of(call))
        if call.form not in UNMETERED:
            self._probes[_endpoint_of(call)] = call

    def wait_reason(self) -> str | None:
        """Return why the requests for one of the job's models are in backoff, if they are."""
        return next((reason for model in self._known_models for reason in self.waits(model)), None)

    async def aclose(self) -> None:
        """Close the job's own endpoints. Unless it is interrupted, give its failed requests their attempts back."""
        if self._failed_run is not None and self._interruption.error is None:
            self._models.forget_failures(self._failed_run)
        await self._own_models.aclose()
        await self._named_servers.aclose()

    async def send_until_final(self, call: Call, flight: Flight) -> tuple[Answer | MeshError, MeshError | None] | None:
        """Return the outcome for the script and, if it is a failure, its error. None if the attempt is stopping."""
        pause_s, is_server_well, failures_alone = 0.0, False, 0
        while not (pause_s and self._interruption.is_stopping.is_set()) and self._interruption.error is None:
            if not await self._may_spend():
                break
            outcome = await self._send(call, flight)
            if isinstance(outcome, Answer) and outcome.status < 400:
                return outcome, None
            outcome, error, remedy = self._judge(call, outcome)
            self._failed_run = call.origin.run
            if remedy is Remedy.PROBE and is_server_well:
                failures_alone += 1
            if remedy is Remedy.STOP:
                self._interruption.report(error, call.model)
                break
            if flight.has_begun or remedy is Remedy.DELIVER or failures_alone == FAILURES_TO_BLAME:
                return outcome, await _with_spelling_hint(call, outcome, error)
            pause_s = await self._pause(call, flight, outcome, error, pause_s, is_outage=remedy is Remedy.WAIT)
            is_server_well = False
            if remedy is Remedy.PROBE and pause_s > FIRST_PAUSE_S:  # short outages end without paying for a probe
                is_server_well = await self._probe(call, flight, outcome, pause_s)
        return None

    async def _pause(
        self,
        call: Call,
        flight: Flight,
        outcome: Answer | MeshError,
        error: MeshError,
        last_s: float,
        *,
        is_outage: bool,
    ) -> float:
        """Back off after a failure, and return the backoff in seconds. is_outage: the request is not at fault."""
        if verdict_of(outcome) is Verdict.KEY_REJECTED:
            flight.activity = "waiting for a valid API key"
        else:
            flight.activity = "waiting out an outage" if is_outage else "checking for an outage"
        flight.failure, pause_s = error, backoff_delay(last_s, MAX_PAUSE_S, minimum=FIRST_PAUSE_S)
        wait_s = max(pause_s, error.retry_after_s if isinstance(call, NamedCall) else 0.0)  # nothing else retries
        with suppress(TimeoutError):
            await asyncio.wait_for(self._interruption.is_stopping.wait(), wait_s)
        return pause_s

    def _judge(self, call: Call, outcome: Answer | MeshError) -> tuple[Answer | MeshError, MeshError, Remedy]:
        """Return what the script would get for a failure, its error, and its handling."""
        is_named = isinstance(call, NamedCall)
        is_known, is_own = self._is_known(_endpoint_of(call), outcome), is_named or self.is_own(call.model)
        error, remedy = diagnose(outcome, is_known_model=is_known, is_own_key=is_own)
        is_rejected = isinstance(outcome, Answer) and outcome.status in (401, 403)
        is_rejected &= verdict_of(outcome) is Verdict.KEY_REJECTED
        if (
            isinstance(error, BudgetUsedUp)
            and error.run_id == call.origin.inner_run != ""
            and error.run_id != call.origin.run
        ):
            remedy = Remedy.DELIVER  # the script has set that budget, and handles it
        elif isinstance(outcome, NoLeader):
            remedy = Remedy.WAIT  # the request was not sent, so its own server is not at fault
        elif isinstance(call, NamedCall):
            verdict, is_local = verdict_of(outcome), is_loopback(urlsplit(call.url).hostname or "")
            # The script may have a wrong URL, or be waiting for a server that it has started.
            if verdict not in (Verdict.BUSY, Verdict.BUDGET) and (
                not is_known or (is_local and verdict is Verdict.UNREACHED)
            ):
                remedy = Remedy.DELIVER
            if self._is_in_place and verdict is not Verdict.BUDGET:
                remedy = Remedy.DELIVER  # it retries, or gives up, as it does without meshnode
            if is_rejected and call.lacks_key:
                own = "export your own, or add --no-mesh" if self._is_in_place else "pass your own with --secret NAME"
                advice = f"the mesh's keys never go to a URL that a script names; {own}"
                outcome = Refused("unauthorized", f"{call.origin_url} needs an API key: {advice}")
                error = outcome if self._is_in_place else error
        elif is_own and is_rejected:
            outcome = Refused("unauthorized", f"the provider rejected the key given with --secret: {error}")
        elif remedy is Remedy.WAIT and isinstance(outcome, Answer) and call.model not in self._working_models:
            remedy = self._remedy_for_untried_model(call, outcome)
        return outcome, error, remedy

    def _remedy_for_untried_model(self, call: Call, failure: Answer) -> Remedy:
        """Tell a vendor's refusal of a model that has never answered from an outage of the account."""
        verdict = verdict_of(failure)
        if verdict is Verdict.MISSING or (verdict is Verdict.KEY_REJECTED and failure.status == 403):
            failure.headers = {**failure.headers, VERDICT: Verdict.MISSING.value}  # or the gateway would send a 502
            return Remedy.DELIVER
        return Remedy.WAIT if self._probe_for(call, failure) is None else Remedy.PROBE

    def _probe_for(self, call: Call, failure: Answer | MeshError) -> Call | None:
        """Return the latest successful request to a model, or for a refused one, to another model of its vendor."""
        if (own := self._probes.get(_endpoint_of(call))) is not None or isinstance(call, NamedCall):
            return own
        if verdict_of(failure).blame != "account" or (vendor := vendor_of(call.model)) is None:
            return None
        others = (one for one in self._probes.values() if not isinstance(one, NamedCall))
        return next((one for one in others if vendor_of(one.model) == vendor), None)

    async def _send(self, call: Call, flight: Flight) -> Answer | MeshError:
        try:
            response = await self._economy.send(call, flight.headers, self._ask)
            if response.status < 400:
                flight.failure = None
                await flight.receive(response)
        except MeshError as error:
            return error
        return response

    def _ask(self, call: Call) -> Awaitable[Answer]:
        if not isinstance(call, NamedCall):
            return (self._own_models if self.is_own(call.model) else self._models).ask(call)
        send = partial(self._named_servers.ask, call)
        if self._is_in_place:  # the script's own retries are the only ones
            return send()
        return self._named_limits[call.origin_url].ask(call, lambda *_: send())

    def _is_known(self, model: str, failure: Answer | MeshError) -> bool:
        """Return whether a model has been available to this job, or its vendor has been and is now gone."""
        if isinstance(failure, MeshError) and (vendor := vendor_of(model)) is not None:
            lost = self._known_models - {offer.model for _, offer in self._models.offers()}
            if vendor.wildcard in lost or vendor in map(vendor_of, lost):
                return True
        return model in self._known_models

    def is_own(self, model: str) -> bool:
        """Return whether the job's own provider key pays for a model."""
        return self._own_models.serves(model, self.offered)

    def waits(self, model: str) -> Mapping[str, float]:
        """Return the remaining backoff for a model in seconds, by reason."""
        return self._own_models.dispatcher.waits.reasons(model) if self.is_own(model) else self._models.waits(model)

    async def _probe(self, call: Call, flight: Flight, failure: Answer | MeshError, pause_s: float) -> bool:
        """Return whether the server answers other requests. If the failed one may be billed, wait until it does.

        A request that has succeeded before takes turns with a minimal one, since either may have a fault of its own.
        """
        is_billed = verdict_of(failure).may_be_billed
        earlier, minimal = self._probe_for(call, failure), minimal_probe(call) if is_billed else None
        probes = deque(one for one in (earlier, minimal) if one is not None)
        while probes and self._interruption.error is None and not self._interruption.is_stopping.is_set():
            if not await self._may_spend():
                break
            outcome = await self._send(with_changes(probes[0], reuse=False, has_fallback=True), Flight())
            if isinstance(outcome, Answer) and outcome.status < 400:
                return True
            if isinstance(call, NamedCall) and isinstance(outcome, Answer) and outcome.status in (401, 403):
                return True  # its signature has expired, but the server works
            if not is_billed:
                break
            outcome, error, remedy = self._judge(call, outcome)
            if remedy in (Remedy.DELIVER, Remedy.STOP):  # no outage, so the request itself must show what is wrong
                return True
            is_charged = verdict_of(outcome).may_be_billed and (isinstance(outcome, MeshError) or outcome.usage)
            probes = deque([minimal]) if is_charged and minimal is not None else probes
            probes.rotate()
            pause_s = await self._pause(call, flight, outcome, error, pause_s, is_outage=True)
        return False


async def _with_spelling_hint(call: Call, outcome: Answer | MeshError, error: MeshError) -> MeshError:
    """Add the nearest listed names to the error for a model that does not exist."""
    if verdict_of(outcome) is Verdict.MISSING and (hint := await asyncio.to_thread(spelling_hint, call.model)):
        return UnknownMethod(f"{hint} {error}")
    return error


def _endpoint_of(call: Call) -> str:
    return f"{call.origin_url} {call.model}" if isinstance(call, NamedCall) else call.model
