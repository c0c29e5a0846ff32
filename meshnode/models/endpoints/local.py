"""Local endpoints: each configured model with its provider and middleware."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from meshnode.core.backoff import backoff_delay
from meshnode.core.config.models import DEFAULT_PARALLEL, JobKeySettings, ModelSettings
from meshnode.core.text.redaction import register_secret, url_secrets
from meshnode.errors import ConfigError
from meshnode.models.endpoints.api_fallback import backend_of, profile_of_provider
from meshnode.models.endpoints.billable import billable_only
from meshnode.models.endpoints.capacity import ServerCapacity
from meshnode.models.endpoints.native_formats import with_native_formats
from meshnode.models.endpoints.ollama_format import with_ollama_format
from meshnode.models.endpoints.request_parameters import with_parameters
from meshnode.models.endpoints.self_hosted import is_private, is_self_hosted
from meshnode.models.endpoints.statistics import EndpointStatistics, with_statistics
from meshnode.models.limits.prices import price_of
from meshnode.models.middleware.circuit_breaker import Breaker, with_breaker
from meshnode.models.middleware.redaction import with_redaction
from meshnode.models.middleware.throttle import Throttle, with_throttle
from meshnode.models.middleware.timeouts import with_time_limits
from meshnode.models.providers import health_check_of, provider_of
from meshnode.models.request_types import UNMETERED, Answer, Backend, BackendMiddleware, Call, Usage
from meshnode.models.responses.usage_types import FLEX_QUEUE_S
from meshnode.models.routing.advertisements import Offer, OfferState, next_version, upstream_fingerprint
from meshnode.models.routing.stored_responses import IssuedIds

PROBE_DELAY_S = 1.0  # delay before the first health probe of a failing server; doubles each time
LOCAL_PAUSE_S = 1.0  # requests try a local server this often during an outage, so that they resume after a restart
MAX_PROBE_DELAY_S = 30.0  # also the time after which a server without a health check gets requests again
_SEPARATE_TIERS = ("flex", "priority", "fast", "ultrafast")  # each has its own capacity at the vendor


class Endpoint:
    """A model offered by this node. Raises ConfigError for invalid settings; does not contact the server.

    limits: middleware to insert between the throttle and the provider, given that throttle.
    capacities: those of the node's local servers, by address. The endpoint adds its own server's if it is missing.
    """

    def __init__(
        self,
        name: str,
        settings: ModelSettings,
        node_id: str,
        changed: Callable[[], None],
        limits: Callable[[Throttle], BackendMiddleware] | None = None,
        capacities: dict[str, ServerCapacity] | None = None,
    ) -> None:
        self.name = name
        self.node_id = node_id
        self.settings = settings
        try:
            self._key = settings.key()
            if not isinstance(settings, JobKeySettings):  # registered secrets are sent to every worker
                register_secret(self._key, *url_secrets(settings.base or ""), *settings.secret_headers().values())
            self._provider = provider_of(settings, self._key)
        except ConfigError as error:
            raise ConfigError(f"models.{name}: {error}") from None
        self.profile = profile_of_provider(self._provider, settings)
        self.statistics = EndpointStatistics(changed)
        self._price = price_of(name, settings)
        self._is_self_hosted = is_self_hosted(name, settings)
        # Other servers' profiles are read only for the requests that need them.
        is_tagged = ":" in (settings.model or name) and is_private(settings.base or "https://api.openai.com")
        self._may_be_local = self._is_self_hosted or (is_tagged and settings.api == "openai")
        self._capacities = {} if capacities is None else capacities
        self._capacity: ServerCapacity | None = None
        self._breaker = Breaker(opened=self._failed)
        self._probe_task: asyncio.Task[None] | None = None
        self._first_probe_delay_s = PROBE_DELAY_S
        self._answered_at_failure = 0
        self._version = 0
        self._issued = IssuedIds()
        rules = (settings.default_params, settings.forced_params, settings.dropped_params, settings.max_output_tokens)
        self._upstream = upstream_fingerprint(settings.api, settings.base or "", settings.model or name, rules)
        self.on_answered: Callable[[float, float, float], None] | None = None
        backend = with_native_formats(backend_of(self._provider, settings), self._provider)
        self._server = with_redaction(with_ollama_format(backend, self._provider, settings))
        self._limits = limits
        self._unmetered = with_throttle(self._timed(0.0), Throttle(settings.parallel))
        self._assemble(Throttle(settings.parallel))
        self._tiers: dict[tuple[str, bool], Backend] = {}
        self._backend = with_parameters(with_statistics(self._send, self.statistics), settings)

    def _timed(self, queue_s: float) -> Backend:
        first_token_s, total_s = self.settings.first_token_timeout_s + queue_s, self.settings.timeout_s + queue_s
        return with_time_limits(
            self._server, first_token_s=first_token_s, gap_s=self.settings.gap_timeout_s, total_s=total_s
        )

    def _limited(self, throttle: Throttle, queue_s: float) -> Backend:
        timed = self._timed(queue_s)
        return timed if self._limits is None else billable_only(self._limits(throttle))(timed)

    def _send_at_tier(self, call: Call) -> Awaitable[Answer]:
        """Give each service tier its own throttle, circuit breaker and timeouts, so that it stalls no other."""
        if self._is_self_hosted or (tier := call.tier) not in _SEPARATE_TIERS:
            return self._standard(call)
        if (key := (tier, call.has_fallback)) not in self._tiers:
            throttle = Throttle(self.parallel)
            limited = self._limited(throttle, FLEX_QUEUE_S if tier == "flex" else 0.0)
            self._tiers[key] = with_breaker(with_throttle(limited, throttle))
        return self._tiers[key](call)

    def _assemble(self, throttle: Throttle) -> None:
        self._throttle = throttle
        limited = self._with_latency_reports(self._limited(throttle, 0.0))
        self._standard = with_breaker(with_throttle(limited, throttle), self._breaker)

    def _send(self, call: Call) -> Awaitable[Answer]:
        is_due = self._may_be_local and not self.profile.is_current
        return self._identify_and_send(call) if is_due else self._send_at_tier(call)

    async def _identify_and_send(self, call: Call) -> Answer:
        await self.identify()
        return await self._send_at_tier(call)

    async def identify(self) -> None:
        """Read a local server's profile if that is due. Models of Ollama or llama.cpp then share its capacity."""
        profile = self.profile
        if self._may_be_local:
            await profile.load(self.name)
        if profile.ollama is not None and profile.ollama.is_cloud(profile.upstream_name(self.name)):
            self._is_self_hosted = False
        elif profile.ollama is not None or profile.slots is not None:
            if self._capacity is None:
                address = str(self.settings.base).replace("//localhost", "//127.0.0.1").rstrip("/")
                self._capacity = self._capacities.setdefault(address, ServerCapacity())
                self._server = self._capacity.observe(self._server)
                self._breaker.pause_max_s = LOCAL_PAUSE_S
                is_configured = self.settings.parallel != DEFAULT_PARALLEL
                self._assemble(self._throttle if is_configured else self._capacity.throttle)
            self._capacity.report(profile.slots)

    async def reason_not_to_probe(self) -> str:
        """Return why a diagnostic request would disturb an Ollama server or wait for it; empty if it would not."""
        await self.identify()
        if (ollama := self.profile.ollama) is None or self.state == "failing":
            return ""
        if await ollama.is_unloaded(self.profile.upstream_name(self.name)):
            return f"is installed but not loaded; `meshnode ask {self.name} Hi` loads it"
        return "is loaded, and its server is busy" if self._throttle.running else ""

    def _with_latency_reports(self, backend: Backend) -> Backend:
        """Report each successful request's concurrency, duration and tokens to `on_answered`."""

        async def answer(call: Call) -> Answer:
            running, started_at = self._throttle.running, time.monotonic()
            answer = await backend(call)

            def on_done(error: BaseException | None, usage: Usage | None) -> None:
                if self.profile.ollama is not None and usage is not None and call.form not in ("ollama", "embeddings"):
                    self.profile.ollama.warn_if_shifted(self.name, usage.prompt + usage.completion)
                if error is None and answer_status < 400 and self.on_answered is not None:
                    tokens = 1 if usage is None else usage.completion or usage.prompt or 1
                    concurrency = (running + self._throttle.running) / 2
                    self.on_answered(max(1.0, concurrency), time.monotonic() - started_at, tokens)

            answer_status = answer.status  # the callback must not keep the response alive
            answer.when_read(on_done)
            return answer

        return answer

    @property
    def parallel(self) -> int:
        """Maximum number of concurrent requests to the server."""
        return self._throttle.places

    @parallel.setter
    def parallel(self, calls: int) -> None:
        self._throttle.resize(calls)
        self.statistics.changed()

    @property
    def waiting(self) -> int:
        """Number of requests waiting for a slot."""
        return self._throttle.waiting

    def answer(self, call: Call) -> Awaitable[Answer]:
        """Send a request to the server through all middleware."""
        if call.form == "responses":
            return self._send_and_track_ids(call)
        return self._unmetered(call) if call.form in UNMETERED else self._backend(call)

    async def _send_and_track_ids(self, call: Call) -> Answer:
        response = await self._backend(call)
        self._issued.track(response, self.name)
        return response

    async def holds(self, reference: str) -> bool:
        """Return whether this endpoint issued a Responses API id."""
        return self._issued.issuer(reference) is not None

    @property
    def state(self) -> OfferState:
        """The server's health, as advertised."""
        if self._breaker.is_open or self.statistics.is_unusable:
            return "failing"
        return "busy" if self._throttle.is_paused else "ok"

    @property
    def is_free(self) -> bool:
        """Whether the endpoint is healthy and has a free slot."""
        return self._load < int(self._throttle.allowed) and self.state == "ok"

    @property
    def _load(self) -> int:
        """The running and queued requests, including those of other models that share the server's slots."""
        return max(self.statistics.in_flight, self._throttle.running + self._throttle.waiting)

    def try_again(self) -> bool:
        """Clear the cooldown, circuit breaker and rejection. Return whether any was active."""
        found = self._throttle.clear_cooldown(), self._breaker.reset(), self.statistics.clear_unusable()
        self._tiers.clear()
        return any(found)

    def offer(self) -> Offer:
        """Return a fresh advertisement for this endpoint."""
        stats = self.statistics
        self._version = next_version(self._version)
        return Offer(
            self.name,
            self._version,
            self.state,
            self._throttle.advertised_places,
            self._load,
            round(stats.first_token_s * 1000, 1),
            round(stats.tokens_s, 1),
            stats.answered,
            stats.failed,
            self.settings.hedge,
            -1.0 if self._price is None else self._price.input,
            -1.0 if self._price is None else self._price.output,
            upstream=self._upstream,
            timeout_s=self.settings.timeout_s,
            is_self_hosted=self._is_self_hosted,
        )

    def has_same_settings(self, other: object) -> bool:
        """Return whether both endpoints have the same settings and API key."""
        return isinstance(other, Endpoint) and (self.settings, self._key) == (other.settings, other._key)

    def _failed(self) -> None:
        """Start health probes: routing avoids a failing endpoint, so requests may not reveal its recovery."""
        self.statistics.changed()
        if self._capacity is not None:
            self.profile.expire()
        if self._probe_task is None or self._probe_task.done():
            self._probe_task = asyncio.get_running_loop().create_task(self._probe())

    async def _probe(self) -> None:
        # A server can pass health checks and fail every request, which may be billed. Only a success ends the backoff.
        if self.statistics.answered != self._answered_at_failure:
            self._answered_at_failure = self.statistics.answered
            self._first_probe_delay_s = PROBE_DELAY_S
        is_reachable = health_check_of(self._provider)
        pause_s = MAX_PROBE_DELAY_S if is_reachable is None else self._first_probe_delay_s
        self._first_probe_delay_s = backoff_delay(self._first_probe_delay_s, MAX_PROBE_DELAY_S)
        while self._breaker.is_open:
            await asyncio.sleep(pause_s)
            pause_s = backoff_delay(pause_s, MAX_PROBE_DELAY_S)
            if is_reachable is None or await is_reachable():
                self._breaker.half_open()
                self.statistics.changed()

    async def retire(self) -> None:
        """Wait for in-flight requests, then close the endpoint."""
        try:
            await self.statistics.idle()
        finally:
            await self.aclose()

    async def aclose(self) -> None:
        """Stop health probes and close the provider."""
        if self._probe_task is not None:
            self._probe_task.cancel()
            await asyncio.wait([self._probe_task])
        await self._provider.aclose()
