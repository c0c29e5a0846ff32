"""The loopback listener of one attempt, which has its own key and turns the script's HTTP requests into calls."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass

from starlette.types import Receive, Scope, Send

from meshnode.gateway.api_key import new_key
from meshnode.gateway.app import ModelGateway, Offer
from meshnode.gateway.authentication import GatewayKeys, KeyHolder
from meshnode.gateway.http.server import HttpServer, listen
from meshnode.jobs.replay.flights import Flight
from meshnode.jobs.replay.vendor_routes import Route, VendorRoutes
from meshnode.models.gateway_address import GatewayAddress
from meshnode.models.json_bodies import encode, fields_of
from meshnode.models.request_types import Answer, Call, Form, with_changes
from meshnode.models.service import Models


@dataclass
class Client:
    """An HTTP request of the script.

    headers: as received, with the labels of `meshnode/jobs/startup`. server: the URL, without credentials, of the
    server that the script has named; empty for a model of the mesh. flight: the one that it waits for.
    """

    headers: Mapping[bytes, bytes]
    route: Route
    server: str = ""
    flight: Flight | None = None


_client: ContextVar[Client] = ContextVar("job_client")


class _JobApp(ModelGateway):
    """The ordinary gateway, which also takes the parts of a request that a vendor's route has in its URL."""

    def _parse(self, form: Form, body: bytes, headers: Mapping[bytes, bytes], holder: KeyHolder) -> Call:
        route = _client.get().route
        if route.gemini is not None:
            form, body = "gemini", encode({**fields_of(body), **route.gemini})
        call = super()._parse(form, body, headers, holder)
        return with_changes(call, model=route.prefix + call.model) if route.prefix else call


class Listener:
    """The ASGI app in front of the ordinary gateway, and the `Models` behind it.

    environment: the base URLs and API keys that direct model clients here. They replace secrets of the same name.
    """

    def __init__(
        self,
        respond: Callable[[Call, Client], Awaitable[Answer]],
        models: Models,
        secrets: Mapping[str, str],
        offered: Collection[str],
    ) -> None:
        self._respond = respond
        self._models = models
        key, listener = new_key(), listen("127.0.0.1", 0)
        listener.listen()
        self._app = _JobApp(self, GatewayKeys(key))
        self.server = HttpServer(self, listener)
        self._routes = VendorRoutes(GatewayAddress.at(self.server.address, key), secrets, offered)
        self.environment = self._routes.environment

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one HTTP request."""
        client = Client(dict(scope["headers"]), self._routes.rewrite(scope))
        _client.set(client)
        try:
            await self._app(scope, receive, send)
        finally:
            if client.flight is not None:
                client.flight.clients -= 1

    def offers(self) -> Iterable[tuple[str, Offer]]:
        """Return (node id, offer) for every endpoint."""
        return self._models.offers()

    def ask(self, call: Call) -> Awaitable[Answer]:
        """Return the response to the current client's request."""
        return self._respond(call, _client.get())
