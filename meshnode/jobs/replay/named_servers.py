"""Sends a job's requests to the servers that its script names, under the mesh's limits.

A request goes out with the script's own headers and credential. No key of the mesh is available here.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from msgspec.structs import replace

from meshnode.core.config.models import ModelSettings
from meshnode.errors import InvalidInput, RemoteError
from meshnode.models.endpoints.billable import mark_reached, mark_usage
from meshnode.models.endpoints.ollama_server import is_cloud_name
from meshnode.models.endpoints.self_hosted import is_private
from meshnode.models.http_client import HttpConnectionPool, UpstreamResponse
from meshnode.models.http_client.client_settings import ClientSettings
from meshnode.models.http_client.responses import EVENTS
from meshnode.models.json_bodies import encode
from meshnode.models.limits.middleware import price_advice
from meshnode.models.limits.price_list import find_listed
from meshnode.models.providers.http_responses import StreamsWithUsage, buffered_response, streamed_response
from meshnode.models.request_types import Answer, Backend, Call, Usage, UsageDetails
from meshnode.models.responses.other_formats import CountedStream, error_in, payloads_of, usage_of
from meshnode.models.responses.stream import EventFilter
from meshnode.models.responses.verdicts import with_verdict
from meshnode.models.routing.stored_responses import StoredResponseRequest
from meshnode.models.service import Models

MAX_SERVERS = 256  # combinations of a server and a model, per attempt
CONNECT_TIMEOUT_S = 30.0
_KNOWN_FAMILIES = ("openai", "anthropic", "gemini")
#: Names that only their vendor's API uses, so they have its price at any URL. Other open-weight models have none.
_HOSTED_NAMES = {
    "mistral": re.compile(r"(?:open-)?(?:\w+stral|pixtral|mixtral)-(?:.+-)?(?:latest|\d{4}|embed)$"),
    "deepseek": re.compile(r"deepseek-(?:chat|reasoner)$"),
}
_AZURE = re.compile(r"/deployments/|^https://[^/]+\.azure\.com/")
_SERVED_MODEL = re.compile(rb'"model": ?"([^"\\]{1,128})"')
#: Response headers that describe the connection, or a body that has since been decoded.
_NOT_PASSED = frozenset({"connection", "keep-alive", "content-length", "content-encoding", "transfer-encoding", "date"})


class NamedCall(Call, frozen=True, kw_only=True, dict=True):
    """A request to a URL of the script's choice. `body` and `headers` are its own, and `model` may be a deployment.

    family: see `_meshnode_apis`. is_signed: its body must not change. lacks_key: its key was only the attempt's.
    in_mesh: the same request for the mesh's model of its vendor, if the two are to share recorded responses.
    """

    url: str
    family: str
    client: ClientSettings
    is_signed: bool = False
    lacks_key: bool = False
    in_mesh: Call | None = None

    @property
    def may_lower_output(self) -> bool:
        """Whether its output limit may be lowered to fit a budget."""
        return not self.is_signed

    @property
    def origin_url(self) -> str:
        """The server's scheme, host and port."""
        parts = urlsplit(self.url)
        return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


class NamedServers:
    """The servers that one attempt has named."""

    def __init__(self, models: Models) -> None:
        self._models = models
        self._pools: dict[tuple[str, ClientSettings], HttpConnectionPool] = {}
        self._endpoints: dict[tuple[str, str, str, tuple[float, float] | None], _NamedEndpoint] = {}

    async def ask(self, call: NamedCall) -> Answer:
        """Send a request once. Raises MeshError."""
        key = call.origin_url, call.family, call.model, call.price
        if key not in self._endpoints:
            await asyncio.to_thread(find_listed, call.model)  # loading the price list would stall the loop
        if key not in self._endpoints:
            if len(self._endpoints) >= MAX_SERVERS:
                raise InvalidInput(f"a job may use up to {MAX_SERVERS} models at its own URLs; see --direct")
            self._endpoints[key] = _NamedEndpoint(call, self._models, self._post)
        return await self._models.observed(call, self._endpoints[key].ask(call))

    async def aclose(self) -> None:
        """Abort all connections."""
        for pool in self._pools.values():
            await pool.aclose()

    def _post(self, call: NamedCall, changes: Mapping[str, Any]) -> Awaitable[UpstreamResponse]:
        key, parts = (call.origin_url, call.client), urlsplit(call.url)
        if key not in self._pools:
            self._pools[key] = HttpConnectionPool(key[0], {}, connect_timeout_s=CONNECT_TIMEOUT_S, client=call.client)
        query = f"?{parts.query}" if parts.query else ""
        if call.form == "stored_response":
            path = f"{parts.path.rstrip('/')}/{StoredResponseRequest.of(call).id}"
            return self._pools[key].forward(path + query, b"", call.headers, method="GET")
        target = (parts.path or "/") + query
        return self._pools[key].forward(
            target, encode({**call.fields, **changes}) if changes else call.body, call.headers
        )


@asynccontextmanager
async def passed_through(
    method: str, url: str, client: ClientSettings, headers: Mapping[str, str], body: bytes
) -> AsyncIterator[Answer]:
    """Send a request that is not for a model, and yield its response. Raises MeshError."""
    parts = urlsplit(url)
    origin = f"{parts.scheme}://{parts.netloc}"
    async with aclosing(
        HttpConnectionPool(origin, {}, connect_timeout_s=CONNECT_TIMEOUT_S, client=client, returns_redirects=True)
    ) as pool:
        reply = await pool.forward(url[len(origin) :], body, headers, method=method)
        passed = {name: value for name, value in reply.headers.items() if name not in _NOT_PASSED}
        if method == "HEAD" and "content-length" in reply.headers:
            passed["content-length"] = reply.headers["content-length"]
        yield Answer(reply.status, reply.body, chunks=reply.stream, headers=passed)


class _NamedEndpoint:
    """One model at one server.

    A listed model has its list price at any URL, since a proxy may forward to its vendor. Another one is free at a
    private address, and otherwise has no price. Azure and private proxies take aliases, so there the response decides.
    """

    def __init__(
        self,
        first: NamedCall,
        models: Models,
        post: Callable[[NamedCall, Mapping[str, Any]], Awaitable[UpstreamResponse]],
    ) -> None:
        self._post = post
        self._streams = StreamsWithUsage()
        self._base = first.origin_url + urlsplit(first.url).path
        self._is_private = is_private(first.url) and not is_cloud_name(first.model)
        settings, is_azure = self._listed(first.model, first.family), _AZURE.search(first.url) is not None
        host = urlsplit(first.origin_url).netloc
        if settings is None and first.price is not None:
            settings = ModelSettings(
                base=self._base, model="?", price_input=first.price[0], price_output=first.price[1]
            )
        advice = (
            f"a budget applies but the price of {first.model} at {host} is unknown: {price_advice(first.model)}, "
            f"or exempt it with --direct {host}"
        )
        self._metered = partial(models.metered, self._send, first.model, unpriced=advice)
        self._may_be_alias = first.family in _KNOWN_FAMILIES and (is_azure or (self._is_private and settings is None))
        self._may_be_alias &= settings is None or settings.price_input is None
        self._backend: Backend = self._metered(settings or self._unlisted(is_free=self._is_private or is_azure))
        self._is_unpriced = settings is None
        # Until Azure has named the model, its requests reserve nothing, so they go one at a time.
        self._first_request = asyncio.Lock() if self._may_be_alias and is_azure and settings is None else None

    async def ask(self, call: NamedCall) -> Answer:
        if (lock := self._first_request) is not None:
            await lock.acquire()
            if self._first_request is None:  # another request has found the model meanwhile
                lock.release()
        if lock is None or self._first_request is None:
            return await self._backend(call)
        try:
            response = await self._backend(call)
        except BaseException:
            lock.release()
            raise
        response.when_read(lambda *_: lock.release())
        return response

    def _listed(self, model: str, family: str) -> ModelSettings | None:
        if family == "ollama" and self._is_private:
            return None
        bare = model.rpartition("/")[2]  # of Bedrock's ARNs
        vendor = next((name for name, pattern in _HOSTED_NAMES.items() if pattern.match(model)), family)
        at_url = ModelSettings(model=bare if family == "bedrock" else model, base=self._base)
        at_vendor = ModelSettings(model=f"{vendor}/{bare}")
        options = (at_vendor, at_url) if family == "bedrock" else (at_url, at_vendor)
        return next((one for one in options if find_listed(one.model or "", one.base) is not None), None)

    def _unlisted(self, *, is_free: bool) -> ModelSettings:
        return ModelSettings(base=self._base, price_input=0.0 if is_free else None, model="?")

    async def _send(self, call: Call) -> Answer:
        assert isinstance(call, NamedCall)
        replies: list[UpstreamResponse] = []

        async def post(changes: Mapping[str, Any]) -> UpstreamResponse:
            replies.append(await self._post(call, changes))
            return replies[-1]

        if call.family in _KNOWN_FAMILIES and call.stream and not call.is_signed and call.form != "gemini":
            response = await self._streams.request(call, post)
        else:
            response = await _response_of(await post({}), call)
        passed = {name: value for name, value in replies[-1].headers.items() if name not in _NOT_PASSED}
        response.headers = {**passed, **response.headers}
        response.endpoint = urlsplit(call.origin_url).netloc
        if self._may_be_alias and response.status < 400:
            served = _ServedModel(response.body or b"")
            if response.body is None:
                response.chunks.add(served)
            response.when_read(lambda _, usage: self._learn(served.name, usage))
        return response

    def _learn(self, served: str, usage: Usage | None) -> None:
        """Price this response and later requests by the model that the response names."""
        settings = self._listed(served, "openai") if served else None
        if settings is not None and usage is not None:
            usage.details = replace(usage.details or UsageDetails(), model=served)
        if self._may_be_alias and (settings is not None or self._is_unpriced):
            self._backend = self._metered(settings or self._unlisted(is_free=self._is_private))
        self._may_be_alias, self._first_request = False, None


class _ServedModel(EventFilter):
    """Finds the model that a response names."""

    def __init__(self, body: bytes) -> None:
        self.name = ""
        self.feed(body, [])

    def feed(self, event: bytes, output: list[bytes]) -> None:
        if not self.name and (found := _SERVED_MODEL.search(event)):
            self.name = found[1].decode(errors="replace")
        output.append(event)


async def _response_of(reply: UpstreamResponse, call: NamedCall) -> Answer:
    content_type, is_known = reply.headers.get("content-type", ""), call.family in _KNOWN_FAMILIES
    if reply.stream is not None:
        if is_known and content_type.startswith(EVENTS):
            return await streamed_response(reply)
        return Answer(reply.status, chunks=CountedStream(reply.stream, reply.headers))
    assert reply.body is not None
    if reply.status >= 400 or (is_known and reply.body.lstrip().startswith(b"{")):
        return buffered_response(reply)
    payloads = payloads_of(reply.body, content_type)
    if content_type.startswith("text/html"):
        mark_reached(a_model=False)
        raise RemoteError(f"{call.origin_url} returned a web page; check the script's base URL", code="bad_answer")
    if error_in(payloads) is not None:
        return Answer(502, reply.body, headers=with_verdict(502, {}, reply.body))
    mark_usage(usage := usage_of(payloads, reply.headers))
    return Answer(reply.status, reply.body, usage=usage)
