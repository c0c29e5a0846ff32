"""The gateway of one attempt of a job: a loopback listener with its own key, which records and replays responses."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, NoReturn

import structlog
from msgspec.structs import replace
from starlette.types import Receive, Scope, Send

from meshnode.core.backoff import backoff_delay
from meshnode.core.config.vendors import vendor_of
from meshnode.errors import BudgetUsedUp, Closed, InvalidInput, MeshError, StorageError, Unreachable
from meshnode.gateway.api_key import new_key
from meshnode.gateway.app import ModelGateway, Offer
from meshnode.gateway.authentication import GatewayKeys, KeyHolder
from meshnode.gateway.error_formats import Refused
from meshnode.gateway.http.server import HttpServer, listen
from meshnode.jobs.attempt import Attempt, ReplayReport
from meshnode.jobs.replay.flights import Flight
from meshnode.jobs.replay.journal import Journal
from meshnode.jobs.replay.rows import RequestKey, RowCodec
from meshnode.jobs.replay.vendor_routes import Route, VendorRoutes
from meshnode.mesh import Mesh
from meshnode.models.gateway_address import GatewayAddress
from meshnode.models.json_bodies import encode, fields_of
from meshnode.models.python_api import exception_for
from meshnode.models.refused_runs import budget_error_on_hosts
from meshnode.models.request_types import UNMETERED, Answer, Call, Form, Origin
from meshnode.models.responses.verdicts import Verdict, verdict_of
from meshnode.models.service import Models

log = structlog.get_logger("meshnode.jobs")

CALLER_HEADER = b"x-meshnode-caller"
FINISH_S = 30.0  # how long requests in flight may take after the script has ended
FIRST_PAUSE_S = 1.0
MAX_PAUSE_S = 15.0
CLAIM_S = 1.0  # how long a recorded response is left to its own caller
DIVERGED_AFTER = 50  # new responses in a row while recorded ones are left
MAX_RECENT = 4096
MAX_BROKEN_STREAMS = 2  # restarts for one request, after which the script gets the error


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
            return error if isinstance(error, BudgetUsedUp) else InvalidInput(str(error)), Remedy.STOP
        case Verdict.MISSING if not is_known_model:
            return error, Remedy.DELIVER
        case Verdict.KEY_REJECTED if is_own_key:
            return error, Remedy.DELIVER
        case Verdict.FAILED:
            return error, Remedy.PROBE
    return error, Remedy.WAIT if verdict.is_outage else Remedy.DELIVER


@dataclass
class _Client:
    """An HTTP request of the script. flight: the one that it waits for."""

    caller: bytes
    route: Route
    flight: Flight | None = None


_client: ContextVar[_Client] = ContextVar("job_client")


class _JobApp(ModelGateway):
    """The ordinary gateway, which also takes the parts of a request that a vendor's route has in its URL."""

    def _parse(self, form: Form, body: bytes, headers: Mapping[bytes, bytes], holder: KeyHolder) -> Call:
        route = _client.get().route
        if route.gemini is not None:
            form, body = "gemini", encode({**fields_of(body), **route.gemini})
        call = super()._parse(form, body, headers, holder)
        return _with(call, model=route.prefix + call.model) if route.prefix else call


@asynccontextmanager
async def open_attempt_gateway(models: Models, mesh: Mesh, attempt: Attempt) -> AsyncIterator[AttemptGateway]:
    """Serve an attempt's model requests. Raises StorageError if the recorded responses cannot be read.

    On exit, the attempt's key is revoked, and requests in flight finish and are recorded.
    """
    journal = Journal(attempt)
    await journal.load()
    gateway = AttemptGateway(models, mesh, attempt, journal)
    try:
        await gateway.server.start()
        yield gateway
    finally:
        await gateway.aclose()


class AttemptGateway:
    """Records and replays the model responses of one attempt.

    It is the ASGI app in front of the ordinary gateway, and the `Models` behind it.
    environment: the base URLs and API keys that direct model clients here. They replace secrets of the same name.
    """

    def __init__(self, models: Models, mesh: Mesh, attempt: Attempt, journal: Journal) -> None:
        self._models = models
        self._mesh = mesh
        self._opened_at = time.monotonic()
        self._own_models = models.with_keys(attempt.secrets)
        self._journal = journal
        self._writer = attempt.writer
        self._codec = RowCodec(attempt.secrets, mesh.me.name)
        self._origin = Origin(run=attempt.run_id)
        self._flights: dict[Flight, asyncio.Task[None]] = {}
        self._joinable: dict[bytes, list[Flight]] = {}  # by request hash
        self._recent: dict[bytes, int] = {}  # row indexes by digest, until the client's cache surely has them
        self._probes: dict[str, Call] = {}  # by model: the latest request that it answered
        self._offered = {offer.model for _, offer in models.offers() if offer.answered or not offer.failed}
        self._known_models = set(self._offered)
        self._trusts_callers = True
        self._new_in_a_row = 0
        self._interruption: MeshError | None = None
        self._is_stopping = asyncio.Event()
        self._is_interrupted = asyncio.Event()
        self.report = ReplayReport(recorded=len(journal))
        key, listener = new_key(), listen("127.0.0.1", 0)
        listener.listen()
        self._app = _JobApp(self, GatewayKeys(key))
        self.server = HttpServer(self, listener)
        self._routes = VendorRoutes(GatewayAddress.at(self.server.address, key), attempt.secrets, self._offered)
        self.environment = self._routes.environment

    @property
    def waiting(self) -> str | None:
        """Why requests are being held, if they are."""
        for flight in self._flights:
            if flight.failure is not None:
                return f"waiting out an outage: {self._codec.hide(str(flight.failure))}"
        reasons = (reason for model in self._known_models for reason in self._waits(model))
        return next((f"waiting: {self._codec.hide(reason)}" for reason in reasons), None) if self._flights else None

    async def interrupted(self) -> MeshError:
        """Wait until the script must be stopped. BudgetUsedUp pauses the job; StorageError or Unreachable queues it."""
        await self._is_interrupted.wait()
        assert self._interruption is not None
        return self._interruption

    async def remote_budget_error(self) -> MeshError | None:
        """Return a budget error that the script's remote programs got in this attempt."""
        return await budget_error_on_hosts(self._mesh, self._origin.run, time.monotonic() - self._opened_at)

    async def aclose(self) -> None:
        """Close the listener, and record the responses that are still on their way."""
        self._is_stopping.set()
        try:
            await self.server.close()
            with suppress(StorageError):
                self._writer.check()  # a fenced attempt has nowhere to record them
                if self._flights:
                    await asyncio.wait(self._flights.values(), timeout=FINISH_S)
        finally:
            for task in self._flights.values():
                task.cancel()
            await asyncio.gather(*self._flights.values(), return_exceptions=True)
            await self._journal.aclose()
            await self._own_models.aclose()
        if self._interruption is None and self.report.requested and self.report.replayed < self.report.recorded:
            self.report.has_diverged = True

    # The script's side.

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one HTTP request."""
        client = _Client(dict(scope["headers"]).get(CALLER_HEADER, b""), self._routes.rewrite(scope))
        _client.set(client)
        try:
            await self._app(scope, receive, send)
        finally:
            if client.flight is not None:
                client.flight.clients -= 1

    def offers(self) -> Iterable[tuple[str, Offer]]:
        """Return (node id, offer) for every endpoint."""
        return self._models.offers()

    async def ask(self, call: Call) -> Answer:
        """Return the recorded response to a request, or else a new one."""
        client = _client.get()
        call = _with(call, origin=replace(self._origin, trace=call.origin.trace))
        key = RequestKey.of(call, client.caller)
        if (index := await self._claim(key)) is not None:
            return await self._replay(call, index)
        try:
            self._writer.check()
        except StorageError as error:
            self._interrupt(error)
        if self._is_stopping.is_set():
            await _hold()
        flight = client.flight = self._join(key) or self._start(call, key)
        flight.clients += 1
        try:
            return await flight.response()
        except asyncio.CancelledError:
            if flight.failure is not None or self._waits(call.model):
                # The client has timed out, so the script now has an error that a restart will undo.
                self._interrupt(Unreachable(self.waiting or "the script timed out during an outage"))
            raise

    async def _claim(self, key: RequestKey) -> int | None:
        """Return the index of the row that answers a request."""
        journal = self._journal
        if key.digest in self._recent:
            return self._recent[key.digest]
        index = journal.claim(key.digest)
        if index is None and not key.is_cached and journal.has(key.request):
            # Another caller got this response. It will claim it shortly, unless the script has been restructured.
            if self._trusts_callers:
                await asyncio.sleep(CLAIM_S)
            if (index := journal.claim(key.request)) is not None:
                self._trusts_callers = False
        if index is not None:
            self._remember(key, index)
            if index < journal.first_new_index:
                self.report.replayed += 1
                self._new_in_a_row = 0
        return index

    async def _replay(self, call: Call, index: int) -> Answer:
        try:
            response = self._codec.decode(await self._journal.read(index))
        except MeshError as error:
            self._interrupt(StorageError(f"cannot read a recorded response: {error}"))
            await _hold()
        self._note_success(call)
        return response

    def _join(self, key: RequestKey) -> Flight | None:
        """Return the flight of an equal cached request, or one that a client gave up before this retry."""
        flights = self._joinable.get(key.request, ())
        same = (one for one in flights if key.is_cached and one.key == key)
        return next(same, None) or next((one for one in flights if not one.clients), None)

    def _start(self, call: Call, key: RequestKey) -> Flight:
        flight = Flight(key)
        self._joinable.setdefault(key.request, []).append(flight)
        self._flights[flight] = asyncio.create_task(self._fly(call, flight))
        return flight

    def _remember(self, key: RequestKey, index: int) -> None:
        if key.is_cached:
            self._recent[key.digest] = index
            if len(self._recent) > MAX_RECENT:
                del self._recent[next(iter(self._recent))]

    def _note_success(self, call: Call) -> None:
        self._known_models.add(call.model)
        if call.form not in UNMETERED:
            self._probes[call.model] = call

    def _interrupt(self, error: MeshError) -> None:
        if self._interruption is None and not self._is_stopping.is_set():
            self._interruption = error
            self._is_stopping.set()
            self._is_interrupted.set()

    # The model's side.

    async def _fly(self, call: Call, flight: Flight) -> None:
        try:
            await self._request_and_record(call, flight)
        except Exception as error:
            log.error("a job's model request failed", run=self._origin.run, exc_info=error)
            flight.finish(MeshError(f"{type(error).__name__} while handling the request; see the node's log"))
        finally:
            del self._flights[flight]
            self._joinable[flight.key.request].remove(flight)
            if not self._joinable[flight.key.request]:
                del self._joinable[flight.key.request]

    async def _request_and_record(self, call: Call, flight: Flight) -> None:
        """Finish the flight, unless the script is to be stopped without a response."""
        key, began_s = flight.key, time.monotonic()
        if (result := await self._send_until_final(call, flight)) is None:
            return
        outcome, error = result
        response = outcome if error is None and isinstance(outcome, Answer) else None
        try:
            index = await self._journal.append(
                self._codec.encode(call, key, response, error, time.monotonic() - began_s)
            )
        except MeshError as problem:
            self._interrupt(StorageError(f"cannot record a response: {problem}"))
            return
        if error is None:
            self._count_new_response(call)
            if flight.clients:
                self._remember(key, index)
            else:
                self._journal.release(key.digest, index)
        elif flight.has_begun and self._journal.failures[key.digest] <= MAX_BROKEN_STREAMS:
            self._interrupt(Unreachable(f"a streamed response broke off: {error}"))
            return
        else:
            self.report.failed += 1
        flight.finish(outcome)

    def _count_new_response(self, call: Call) -> None:
        self._note_success(call)
        self.report.requested += 1
        self._new_in_a_row += 1
        if self._new_in_a_row >= DIVERGED_AFTER and self.report.replayed < self.report.recorded:
            self.report.has_diverged = True

    async def _send_until_final(self, call: Call, flight: Flight) -> tuple[Answer | MeshError, MeshError | None] | None:
        """Return the outcome for the script and, if it is a failure, its error. None if the attempt is stopping."""
        pause_s, is_server_well = 0.0, False
        while not (pause_s and self._is_stopping.is_set()) and self._interruption is None:
            outcome = await self._send(call, flight)
            if isinstance(outcome, Answer) and outcome.status < 400:
                return outcome, None
            is_known, is_own = self._is_known(call.model, outcome), self._is_own(call.model)
            error, remedy = diagnose(outcome, is_known_model=is_known, is_own_key=is_own)
            if is_own and isinstance(outcome, Answer) and outcome.status in (401, 403):
                outcome = Refused("unauthorized", f"the provider rejected the key given with --secret: {error}")
            if flight.has_begun or remedy is Remedy.DELIVER or (remedy is Remedy.PROBE and is_server_well):
                return outcome, error
            if remedy is Remedy.STOP:
                self._interrupt(error)
                break
            flight.failure, pause_s = error, backoff_delay(pause_s, MAX_PAUSE_S, minimum=FIRST_PAUSE_S)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_stopping.wait(), pause_s)
            is_server_well = remedy is Remedy.PROBE and await self._probe(call.model, pause_s)
        return None

    async def _send(self, call: Call, flight: Flight) -> Answer | MeshError:
        try:
            response = await (self._own_models if self._is_own(call.model) else self._models).ask(call)
            if response.status < 400:
                flight.failure = None
                await flight.receive(response)
        except MeshError as error:
            return error
        return response

    def _is_known(self, model: str, failure: Answer | MeshError) -> bool:
        """Return whether a model has been available to this job, or its vendor has been and is now gone."""
        if isinstance(failure, MeshError) and (vendor := vendor_of(model)) is not None:
            lost = self._known_models - {offer.model for _, offer in self._models.offers()}
            if vendor.wildcard in lost or vendor in map(vendor_of, lost):
                return True
        return model in self._known_models

    def _is_own(self, model: str) -> bool:
        """Return whether the job's own provider key pays for a model."""
        return self._own_models.serves(model, self._offered)

    def _waits(self, model: str) -> Mapping[str, float]:
        return self._own_models.dispatcher.waits.reasons(model) if self._is_own(model) else self._models.waits(model)

    async def _probe(self, model: str, pause_s: float) -> bool:
        """Return whether a request that succeeded before still does. Short outages end without paying for this."""
        if pause_s <= FIRST_PAUSE_S or self._is_stopping.is_set() or (call := self._probes.get(model)) is None:
            return False
        outcome = await self._send(_with(call, reuse=False), Flight(RequestKey.of(call, b"")))
        return isinstance(outcome, Answer) and outcome.status < 400


async def _hold() -> NoReturn:
    """Leave a request unanswered until the script is stopped."""
    await asyncio.Event().wait()
    raise Closed("the attempt has ended")


def _with(call: Call, **changes: Any) -> Call:
    changed = replace(call, **changes)
    vars(changed).update(vars(call))  # the parsed fields
    return changed
