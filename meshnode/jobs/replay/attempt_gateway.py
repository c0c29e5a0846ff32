"""The gateway of one attempt of a job, which chooses between replaying a response and requesting a new one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import NoReturn

from msgspec.structs import replace

from channels.text import readable
from consensus.machines.ledger import NANO
from meshnode.core.config.vendors import vendor_of
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.core.logs import get_logger
from meshnode.core.text.redaction import hide_in_text, secrets_of
from meshnode.errors import Closed, InvalidInput, MeshError, StorageError, Unreachable
from meshnode.evaluation.spending import POLL_S, budget_delay
from meshnode.jobs.attempt import Attempt, ReplayReport, RequestCounts
from meshnode.jobs.economy.mode import Economy
from meshnode.jobs.replay.flights import Flight
from meshnode.jobs.replay.interruption import Interruption
from meshnode.jobs.replay.journal import Journal
from meshnode.jobs.replay.listener import Client, Listener
from meshnode.jobs.replay.matcher import Matcher
from meshnode.jobs.replay.named_servers import NamedCall
from meshnode.jobs.replay.replaced_servers import ReplacedServers
from meshnode.jobs.replay.request_keys import RequestKey
from meshnode.jobs.replay.rows import RowCodec
from meshnode.jobs.replay.same_servers import SameServers, own_base
from meshnode.jobs.replay.sender import Sender
from meshnode.jobs.replay.server_checks import budget_refusal
from meshnode.jobs.replay.uploads import Uploads
from meshnode.jobs.replay.vendor_routes import JobVariables
from meshnode.mesh import Mesh
from meshnode.models.endpoints.billable import is_held
from meshnode.models.limits.background_responses import SettleBackground
from meshnode.models.request_types import UNMETERED, Answer, Call, Origin, with_changes
from meshnode.models.responses.verdicts import verdict_of
from meshnode.models.service import Models
from meshnode.recovery import Reason

log = get_logger("meshnode.jobs")

CALLER_HEADER = b"x-meshnode-caller"
FINISH_S = 30.0  # how long requests in flight may take after a job's script has ended
CLAIM_S = 1.0  # how long a recorded response is left to its own caller
DIVERGED_AFTER = 50  # new responses in a row while recorded ones are left
MAX_BROKEN_STREAMS = 2  # restarts for one request, after which the script gets the error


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

    environment: the base URLs and API keys that direct model clients here. They replace secrets of the same name.
    delay: why a budget delays its requests, if it does. has_sent: it has had a request that it could not replay.
    mark: if set, its requests report their waits like those of the task with this mark.
    """

    def __init__(self, models: Models, mesh: Mesh, attempt: Attempt, journal: Journal) -> None:
        self._mesh = mesh
        self._models = models
        self.mark, self.notes = "", journal.notes
        self._journal = journal
        self._writer = attempt.writer
        self._may_skip = bool(attempt.checkpoint_at)
        self._codec = RowCodec(attempt.secrets, mesh.me.name)
        self._shell = attempt.shell
        if attempt.shell:
            for name, value in attempt.shell.variables.items():
                for secret in secrets_of({name: value}):
                    self._codec.add_secret(name, secret)
        for number, secret in enumerate(sorted(attempt.argument_secrets, key=len, reverse=True), 1):
            self._codec.add_unless_hidden(f"ARGUMENT_{number}", secret)
        self._origin = Origin(run=attempt.run_id)
        self._terms = attempt.terms
        self._flights: dict[Flight, asyncio.Task[None]] = {}
        self._joinable: dict[bytes, dict[Flight, RequestKey]] = {}  # by request hash
        self._explaining: asyncio.Task[None] | None = None
        self._watching: asyncio.Task[None] | None = None
        self.delay: str | None = None
        self.has_sent = False
        self.has_succeeded = False  # its command has exited with 0
        self._interruption = Interruption()
        self.interrupt = self._interruption.report
        variables = JobVariables(attempt.secrets, attempt.env, attempt.dotenv_names, attempt.direct, attempt.shell)
        economy = Economy(attempt.flex_for_s, attempt.receipt, self._upstreams_of, self._interruption.is_stopping)
        self._sender = Sender(models, variables, self._interruption, self._may_spend, economy)
        self._uploads = Uploads(journal.notes.mask)
        listener = Listener(
            self._respond, models, variables, self._sender.offered, self._refuse, self._count_failure, self._uploads
        )
        self.checks, self._has_background = listener.checks, False
        self.server, self.environment = listener.server, {**listener.environment, **journal.notes.environment}
        self.environment |= economy.environment
        self.report = ReplayReport(recorded=len(journal))
        self.counts, self.hide = RequestCounts(), self._codec.hide
        own = variables.provider_variables
        same = SameServers(models, lambda model: own_base(model, own) if self._sender.is_own(model) else None)
        self._matcher = Matcher(
            attempt,
            journal,
            self._codec,
            self.report,
            self._upstreams_of,
            same,
            ReplacedServers(models),
            claim_s=CLAIM_S,
        )

    @property
    def waiting(self) -> str | None:
        """Why requests are being held, if they are."""
        if self._flights and self._writer.waiting is not None:
            return f"holding its model requests: {self._writer.waiting}"
        for flight in self._flights:
            if flight.failure is not None:
                return f"{flight.activity}: {self._codec.hide(str(flight.failure))}"
        reason = self._sender.wait_reason() if self._flights else None
        return reason and f"waiting: {self._codec.hide(reason)}"

    async def interrupted(self) -> MeshError:
        """Wait until the script must be stopped. BudgetUsedUp pauses the job; StorageError or Unreachable queues it."""
        return await self._interruption.wait()

    @property
    def has_requests(self) -> bool:
        """Whether any request is in flight."""
        return not all(task.cancelling() for task in self._flights.values())

    @property
    def rejected_model(self) -> str:
        """The model of the request that a limit has stopped the script for, or an empty string."""
        return self._interruption.model

    def stop_spending(self) -> None:
        """Hold all new requests, and those that still wait for a limit, while the script saves its work."""
        self._interruption.is_stopping.set()
        for flight, task in self._flights.items():
            if flight.is_held.is_set():
                task.cancel()

    def withdraw_waiting(self) -> None:
        """Reject the requests that still wait for a limit, because the user has interrupted the command."""
        for flight, task in self._flights.items():
            flight.is_abandoned = True
            if flight.is_held.is_set() and task.cancel():
                flight.finish(InvalidInput("the command was interrupted, so this request was not sent"))

    def give_up(self) -> None:
        """Stop waiting for the responses that are on their way."""
        for task in self._flights.values():
            task.cancel()

    async def aclose(self) -> None:
        """Close the listener, and record the responses that are still on their way. A user decides for how long."""
        self.stop_spending()
        try:
            await self.server.close()
            with suppress(StorageError):
                self._writer.check()  # a fenced attempt has nowhere to record them
                if self._flights:
                    await asyncio.wait(self._flights.values(), timeout=None if self._shell else FINISH_S)
        finally:
            tasks = [*self._flights.values(), *filter(None, [self._watching])]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._journal.aclose()
            if self._has_background:
                await request_all(
                    self._mesh, alive_peers(self._mesh), SettleBackground(self._origin.run), timeout_s=FINISH_S
                )
            await self._sender.aclose()
        if self._interruption.error is None or not self.report.replayed:  # otherwise the rest might still have replayed
            self._check_divergence()
        if self._explaining is not None:
            await self._explaining

    # The script's side.

    async def _respond(self, call: Call, client: Client) -> Answer:
        """Return the recorded response to a request, or else a new one."""
        run, inner_run = self._origin.run, call.origin.inner_run
        origin = replace(call.origin, run=run, inner_run="" if inner_run == run else inner_run, mark=self.mark)
        call = self._terms.apply(with_changes(call, origin=origin))
        for secret in client.credentials:
            self._codec.add_unless_hidden("API_KEY", secret)
        keyed, server = (call.in_mesh, "") if isinstance(call, NamedCall) and call.in_mesh else (call, client.server)
        key = RequestKey(keyed, client.headers.get(CALLER_HEADER, b""), server, self._uploads.mask)
        try:
            recorded = await self._matcher.find(key)
        except MeshError as error:
            self._interruption.report(StorageError(f"cannot read a recorded response: {error}"))
            await _hold()
        if recorded is not None:
            self._sender.note_success(call)
            if call.form not in UNMETERED:
                self.counts.replayed += 1
            return recorded
        try:
            self._writer.check()
        except StorageError as error:
            self._interruption.report(error)
        if self._interruption.is_stopping.is_set():
            await _hold()
        flight = client.flight = self._join(key) or self._start(call, key)
        flight.count_clients(1)
        flight.headers = client.headers
        try:
            return await flight.response()
        except asyncio.CancelledError:
            if self._interruption.error is not None or flight.is_abandoned:
                raise  # the client did not give up; it is being stopped
            is_delayed = self.delay or flight.failure or self._writer.is_stalled or self._sender.waits(call.model)
            reason = self.waiting or (self.delay and f"the client gave up while {self.delay}")
            if is_delayed and self._shell is not None:
                self._count_failure(Unreachable(reason or "the command timed out during an outage"))
            elif is_delayed:
                # The client has timed out, so the script now has an error that a restart will undo.
                self._interruption.report(Unreachable(reason or "the script timed out during an outage"))
            raise

    async def _refuse(self, reason: str) -> bool:
        call = self._terms.apply(Call("", "chat", b"{}", origin=self._origin))
        if (await budget_refusal(self._models, reason, call)).status >= 400:
            self._count_failure(error := InvalidInput(reason, reason=Reason.UNMETERED_REQUEST))
            self._interruption.report(error)
            await _hold()
        return False

    def _join(self, key: RequestKey) -> Flight | None:
        """Return the flight of an equal cached request, or one that a client gave up before this retry."""
        keys = self._joinable.get(key.raw, {})
        flights = [one for one in keys if not self._flights[one].cancelling()]
        same = (one for one in flights if key.is_cached and keys[one].caller == key.caller)
        return next(same, None) or next((one for one in flights if not one.clients), None)

    def _start(self, call: Call, key: RequestKey) -> Flight:
        flight = Flight(self._abort_unread)
        self.has_sent = True
        self._has_background |= b'"background"' in call.body
        self._joinable.setdefault(key.raw, {})[flight] = key
        self._flights[flight] = asyncio.create_task(self._fly(call, key, flight))
        if self._watching is None and not self._models.limits.is_open:
            self._watching = asyncio.create_task(self._watch_budgets())
        return flight

    def _abort_unread(self, flight: Flight) -> None:
        """Abort a stream that the command has closed. If it was stopped, its next attempt needs the response."""
        is_complete = self.has_succeeded and not flight.is_abandoned
        if is_complete or not self._interruption.is_stopping.is_set():
            self._flights[flight].cancel()
            if flight.was_read:
                self.counts.succeeded += 1

    async def _watch_budgets(self) -> None:
        while self._flights:
            await asyncio.sleep(POLL_S)
            self.delay = await budget_delay(self._mesh, self._origin.run) if self._flights else None
        self.delay = self._watching = None

    # The model's side.

    async def _may_spend(self) -> bool:
        """Hold a request until its response can be recorded. Return False if the attempt has lost the job."""
        try:
            await self._writer.confirm()
        except MeshError as error:
            self._interruption.report(error)
            return False
        return True

    async def _fly(self, call: Call, key: RequestKey, flight: Flight) -> None:
        is_held.set(flight.is_held)
        try:
            await self._request_and_record(call, key, flight)
        except Exception as error:
            log.error("a job's model request failed", run=self._origin.run, exc_info=error)
            flight.finish(MeshError(f"{type(error).__name__} while handling the request; see the node's log"))
        finally:
            del self._flights[flight]
            del self._joinable[key.raw][flight]
            if not self._joinable[key.raw]:
                del self._joinable[key.raw]

    async def _request_and_record(self, call: Call, key: RequestKey, flight: Flight) -> None:
        """Finish the flight, unless the script is to be stopped without a response."""
        began_s = time.monotonic()
        if (result := await self._sender.send_until_final(call, flight)) is None:
            return
        outcome, error = result
        response = outcome if error is None and isinstance(outcome, Answer) else None
        seconds = time.monotonic() - began_s
        upstreams: list[str] = []
        servers = None
        if response is not None and not isinstance(call, NamedCall):
            upstreams, in_mesh = await self._matcher.origin_of(call, response)
            servers = None if self._sender.is_own(call.model) else in_mesh
        try:
            index = await self._journal.append(self._codec.encode(key, upstreams, response, error, seconds, servers))
        except MeshError as problem:
            self._interruption.report(StorageError(f"cannot record a response: {problem}"))
            return
        is_broken = error is not None and flight.has_begun and verdict_of(outcome).is_outage
        if error is None:
            self._count_new_response(call, response)
            if flight.clients:
                self._matcher.remember(key, index)
            else:
                self._journal.release(key.digest, index)
        elif is_broken and self._shell is None and self._journal.failures[key.digest] <= MAX_BROKEN_STREAMS:
            self.counts.broken += 1
            self._note_error(error)
            self._interruption.report(Unreachable(f"a streamed response broke off: {error}"))
            return
        else:
            self._count_failure(error)
        flight.finish(outcome)

    async def _upstreams_of(self, model: str) -> set[str]:
        if not self._sender.is_own(model):
            return await self._models.upstream_names(model)
        vendor = vendor_of(model)
        return {model.removeprefix(f"{vendor.name}/") if vendor else model}

    def _count_failure(self, error: MeshError) -> None:
        self.report.failed += 1
        self.counts.failed += 1
        self._note_error(error)

    def _note_error(self, error: MeshError) -> None:
        self.counts.first_error = self.counts.first_error or readable(self.hide(hide_in_text(str(error))))[:400]

    def _count_new_response(self, call: Call, response: Answer | None) -> None:
        if call.form not in UNMETERED:
            self.counts.succeeded += 1
        if response is not None and response.usage is not None:
            self.counts.usd += (response.usage.money or 0) / NANO
        self._sender.note_success(call)
        self.report.requested += 1
        self._matcher.new_in_a_row += 1
        if self._matcher.new_in_a_row >= DIVERGED_AFTER:
            self._check_divergence()

    def _check_divergence(self) -> None:
        report = self.report
        unused = report.recorded - report.replayed
        # DSPy's cache has served them. More hits than that include other runs' entries, and so prove nothing.
        if unused == self.notes.cache_hits:
            return
        if report.requested and unused > 0 and not (report.has_diverged or self._may_skip):
            report.has_diverged = True
            self._explaining = asyncio.create_task(self._matcher.explain())


async def _hold() -> NoReturn:
    """Leave a request unanswered until the script is stopped."""
    await asyncio.Event().wait()
    raise Closed("the attempt has ended")
