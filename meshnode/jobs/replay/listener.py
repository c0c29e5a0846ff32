"""The loopback listener of one attempt, which has its own key and turns the script's HTTP requests into calls."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias
from urllib.parse import quote, urlsplit

import msgspec
from msgspec.structs import replace
from starlette.types import Receive, Scope, Send

from meshnode.core.text.redaction import register_secret
from meshnode.errors import InvalidInput, MeshError, Unreachable
from meshnode.gateway.api_key import new_key
from meshnode.gateway.app import MAX_BODY, ModelGateway, Offer, ResponseWriter
from meshnode.gateway.authentication import CredentialError, GatewayKeys, KeyHolder
from meshnode.gateway.error_formats import error_body
from meshnode.gateway.http.capacity import LARGE_BODY_BYTES
from meshnode.gateway.http.connections import JOB_IDLE_TIMEOUT_S
from meshnode.gateway.http.protocol import client_of
from meshnode.gateway.http.request_body import receive_body
from meshnode.gateway.http.server import HttpServer, listen
from meshnode.jobs.replay import ollama_routes
from meshnode.jobs.replay.flights import Flight
from meshnode.jobs.replay.named_servers import NamedCall, passed_through
from meshnode.jobs.replay.redirects import Redirects, Target, credentials_in
from meshnode.jobs.replay.server_checks import ServerChecks, is_vacant
from meshnode.jobs.replay.uploads import Uploads
from meshnode.jobs.replay.vendor_routes import JobVariables, Route, VendorRoutes
from meshnode.jobs.startup._meshnode_apis import is_upload_path, recognize
from meshnode.jobs.startup._meshnode_redirect import (
    BYPASS_QUESTION,
    CHECK_HEADER,
    GATEWAY_VARIABLE,
    MAX_UPLOAD_VARIABLE,
    RUN_HEADER,
    SIZE_QUESTION,
    TARGET_HEADER,
    UNREACHABLE_HEADER,
    is_catalog,
    is_direct,
)
from meshnode.models.gateway_address import GatewayAddress
from meshnode.models.http_client.client_settings import ClientSettings
from meshnode.models.job_relay import BUDGETED_HEADER
from meshnode.models.json_bodies import encode, fields_of
from meshnode.models.request_types import Answer, Call, Form, Origin, with_changes
from meshnode.models.service import Models

MAX_LARGE_UPLOADS = 3  # in flight. Further ones wait, because they would overflow the buffer for request bodies.


@dataclass
class Client:
    """An HTTP request of the script.

    headers: as received, with the labels of `meshnode/jobs/startup`. server: the URL, without credentials, of the
    server that the script has named; empty for a model of the mesh. flight: the one that it waits for.
    is_routed: it has been passed to `respond`. credentials: its own keys, if the command runs in place.
    """

    headers: Mapping[bytes, bytes]
    route: Route
    server: str = ""
    flight: Flight | None = None
    is_routed: bool = False
    credentials: Collection[str] = ()

    @property
    def text_headers(self) -> dict[str, str]:
        """The headers as strings."""
        return {name.decode("latin-1"): value.decode("latin-1") for name, value in self.headers.items()}


_Handler: TypeAlias = Callable[[bytes, Scope, ResponseWriter], Awaitable[None]]
_client: ContextVar[Client] = ContextVar("job_client")


class _JobApp(ModelGateway):
    """The ordinary gateway, plus the routes of other vendors and the route for redirected requests."""

    def __init__(self, listener: Listener, models: Models, address: str, key: str) -> None:
        super().__init__(listener, GatewayKeys(key))
        self._redirects = Redirects(models, address, key, is_in_place=listener.is_in_place)
        self._is_in_place = listener.is_in_place
        self._model_catalog = models.catalog
        self._on_unroutable = listener.on_unroutable
        self._checks = listener.checks
        self._uploads = listener.uploads
        self._large_uploads = asyncio.Semaphore(MAX_LARGE_UPLOADS)
        self._direct, self._proxy = (
            listener.variables.direct,
            listener.variables.shell and listener.variables.shell.proxy,
        )

    def _parse(self, form: Form, body: bytes, headers: Mapping[bytes, bytes], holder: KeyHolder) -> Call:
        route = _client.get().route
        if route.gemini is not None:
            form, body = "gemini", encode({**fields_of(body), **route.gemini})
        call = super()._parse(form, body, headers, holder)
        return with_changes(call, model=route.prefix + call.model) if route.prefix else call

    async def _handle(
        self, scope: Scope, headers: Mapping[bytes, bytes], receive: Receive, writer: ResponseWriter
    ) -> None:
        try:
            await self._route(scope, headers, receive, writer)
        except MeshError as error:
            # Clients probe for models and features with GET, and carry on without them.
            is_probe = scope["method"] in ("GET", "HEAD") and (
                isinstance(error, CredentialError) or "/model" in scope["path"]
            )
            if not (is_probe or _client.get().is_routed):
                self._on_unroutable(error)
            raise

    async def _route(
        self, scope: Scope, headers: Mapping[bytes, bytes], receive: Receive, writer: ResponseWriter
    ) -> None:
        if (error := _client.get().route.error) is not None:
            raise error
        if url := _client.get().route.url:
            await self._via_own_base(url, scope, receive, writer)
            return
        if not _client.get().route.is_redirect:  # which takes the attempt's key in the path
            await super()._handle(scope, headers, receive, writer)
            return
        target, checks = Target.parse(headers.get(TARGET_HEADER.encode(), b"")), self._checks
        if question := headers.get(CHECK_HEADER.encode()):
            if question.startswith(SIZE_QUESTION.encode()):
                await writer.send_json(200, encode({"value": await checks.first_size(*_size_in(question))}))
                return
            kind, _, problem = question.decode(errors="replace").partition(" ")
            if kind == BYPASS_QUESTION:
                holds = not await checks.refuse(problem)
            elif check := {"own": checks.is_own, "vacant": is_vacant}.get(kind):
                holds = await check(target.url)
            else:
                holds = await checks.may_send(target.url, target.model)
            await writer.send_json(200 if holds else 403, b"{}")
            return
        if self._proxy and urlsplit(target.client.proxy or "").netloc.endswith(f"127.0.0.1:{self._proxy.port}"):
            # The request would return to this gateway, and be counted twice.
            client = replace(target.client, proxy=ClientSettings.of_environment(target.url).proxy)
            target = replace(target, client=client)
        if is_upload_path(urlsplit(target.url).path):
            is_large = int(headers.get(b"content-length", MAX_BODY)) > LARGE_BODY_BYTES
            async with self._large_uploads if is_large else nullcontext():
                await self._receive(partial(self._pass_through, target), scope, receive, writer)
        else:
            await self._receive(partial(self._redirected, target), scope, receive, writer)

    async def _receive(self, handle: _Handler, scope: Scope, receive: Receive, writer: ResponseWriter) -> None:
        admission = self._limiter.admit()
        try:
            body = await receive_body(scope, receive, admission, MAX_BODY)
            try:
                await handle(body, scope, writer)
            except Unreachable as error:
                if writer.has_begun:
                    raise
                reason = {UNREACHABLE_HEADER: quote(str(error)[:1000])}
                await writer.pass_on(Answer(502, error_body(error, "openai"), headers=reason), None)
        finally:
            admission.release()

    async def _via_own_base(self, url: str, scope: Scope, receive: Receive, writer: ResponseWriter) -> None:
        """Serve a program without hooks, as if they had redirected its request. Other requests only pass through."""
        target = Target(url, await is_vacant(url), ClientSettings.of_environment(url))

        async def handle(body: bytes, scope: Scope, writer: ResponseWriter) -> None:
            may_cost = scope["method"] == "POST" and not is_direct(url, self._direct)
            if b"sec-websocket-key" in _client.get().headers:  # on this status, a client that can use HTTP does so
                advice = f"use HTTP, or exempt the server with --direct {urlsplit(url).netloc}"
                await writer.send_json(426, error_body(InvalidInput(f"a WebSocket has no budget; {advice}"), "openai"))
            elif may_cost and recognize(url, urlsplit(url).path, body) is not None:
                await self._redirected(target, body, scope, writer)
            elif not may_cost or await self._checks.may_send(url, ""):
                await self._pass_through(target, body, scope, writer)

        await self._receive(handle, scope, receive, writer)

    async def _pass_through(self, target: Target, body: bytes, scope: Scope, writer: ResponseWriter) -> None:
        headers = self._redirects.forwarded_headers(target, _client.get().text_headers)
        is_upload = scope["method"] == "POST" and is_upload_path(urlsplit(target.url).path)
        async with passed_through(scope["method"], target.url, target.client, headers, body) as response:
            if is_upload and response.status < 300:
                self._uploads.add(target.url, headers, body, response.body or b"")
            await writer.pass_on(response, client_of(scope))

    async def _redirected(self, target: Target, body: bytes, scope: Scope, writer: ResponseWriter) -> None:
        client, connection = _client.get(), client_of(scope)
        if target.is_vacant and is_catalog(target.url):
            if self._is_in_place and not self._redirects.self_hosted():  # a program may only be probing for Ollama
                raise Unreachable(f"nothing listens at {urlsplit(target.url).netloc}")
            path = urlsplit(target.url).path
            await writer.pass_on(await ollama_routes.describe(path, body, self._redirects, self._model_catalog), None)
            return
        if self._is_in_place:
            client.credentials = credentials_in(target.url, client.text_headers)
            register_secret(*client.credentials)  # a server's error may quote one
        try:
            call = self._redirects.call_for(target, client.text_headers, body)
        except Unreachable as error:
            self._on_unroutable(error)
            raise
        if not isinstance(call, NamedCall) and call.form != "ollama":
            writer.form = call.form
            await writer.relay(await self._models.ask(call), call, connection)
            return
        client.server = target.identity if isinstance(call, NamedCall) else ""
        if client.server:
            self._checks.note_model_server(client.server)
            writer.has_retried = not self._is_in_place
        response = await self._models.ask(call)
        try:
            await writer.pass_on(response if client.server else ollama_routes.as_ollama(response), connection)
        except MeshError:
            assert connection is not None
            connection.break_off()  # as the server did; an error event would have to be in its format


def _size_in(question: bytes) -> tuple[bytes, Any]:
    """Return the key and the value that `first_size` has sent. Raises InvalidInput."""
    try:
        _, key, value = question.split(b" ", 2)
        return key, msgspec.json.decode(value)
    except ValueError, msgspec.DecodeError:
        raise InvalidInput("a request for a size needs a key and a JSON value") from None


class Listener:
    """The ASGI app in front of the ordinary gateway, and the `Models` behind it.

    environment: the base URLs and API keys that direct model clients here. They replace variables of the same name.
    refuse: gets the reason why a request cannot be priced. If a budget applies, it stops the job and returns True.
    on_unroutable: gets the error of a request that is rejected before it reaches `respond`.
    """

    def __init__(
        self,
        respond: Callable[[Call, Client], Awaitable[Answer]],
        models: Models,
        variables: JobVariables,
        offered: Collection[str],
        refuse: Callable[[str], Awaitable[bool]],
        on_unroutable: Callable[[MeshError], None],
        uploads: Uploads,
    ) -> None:
        self.uploads = uploads
        self.on_unroutable, self.is_in_place = on_unroutable, variables.shell is not None
        self.variables = variables
        self._respond = respond
        self._models = models
        key, listener = new_key(), listen("127.0.0.1", 0)
        listener.listen()
        self.server = HttpServer(self, listener, idle_timeout_s=JOB_IDLE_TIMEOUT_S)
        self._routes = VendorRoutes(GatewayAddress.at(self.server.address, key), variables, offered)
        self.environment = self._routes.environment | {MAX_UPLOAD_VARIABLE: str(MAX_BODY)}
        self.checks = ServerChecks(models, variables, self.environment[GATEWAY_VARIABLE], refuse)
        self._app = _JobApp(self, models, self.server.address, key)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one HTTP request."""
        client = Client(dict(scope["headers"]), self._routes.rewrite(scope))
        _client.set(client)
        try:
            await self._app(scope, receive, send)
        finally:
            if client.flight is not None:
                client.flight.count_clients(-1)

    def offers(self) -> Iterable[tuple[str, Offer]]:
        """Return (node id, offer) for every endpoint."""
        return self._models.offers()

    def ask(self, call: Call) -> Awaitable[Answer]:
        """Return the response to the current client's request."""
        client = _client.get()
        client.is_routed = True
        inner_run = client.headers.get(RUN_HEADER.encode(), b"")[:100].decode("latin-1")
        has_budget = BUDGETED_HEADER.encode() in client.headers
        origin = Origin(trace=call.origin.trace, inner_run=inner_run, inner_has_budget=has_budget)
        return self._respond(with_changes(call, origin=origin), client)
