"""The gateway's ASGI app: /v1/models and one route per API format.

This is a hot path, so it bypasses the main router and uses no request objects and only one task per request. A request
is cancelled if its client disconnects or stops reading (`meshnode.gateway.http.protocol`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import Any, Protocol
from urllib.parse import quote, unquote

import msgspec
from starlette.types import Receive, Scope, Send

from meshnode.core.config.vendors import WILDCARDS
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.logs import get_logger
from meshnode.errors import Closed, InvalidInput, MeshError, RemoteError
from meshnode.gateway.authentication import CredentialError, GatewayKeys, KeyHolder
from meshnode.gateway.error_formats import Refused, Vendor, as_events, error_body, error_event, status_of
from meshnode.gateway.http.capacity import RequestLimiter, capacity
from meshnode.gateway.http.protocol import HttpServerProtocol, client_of
from meshnode.gateway.http.request_body import receive_body
from meshnode.gateway.revocation import RevocationWatcher
from meshnode.gateway.stored_response_calls import STORED_RESPONSE, stored_response_call, with_issuer
from meshnode.models.endpoints.ollama_server import other_spelling
from meshnode.models.json_bodies import decode_fields, encode
from meshnode.models.request_types import ANTHROPIC_FORMS, INPUT_ONLY, PATHS, Answer, Call, Form, Origin
from meshnode.models.responses.error_messages import ADVICE
from meshnode.models.responses.other_formats import has_error_event
from meshnode.models.responses.status import reports_error
from meshnode.models.responses.verdicts import VERDICT, Verdict, verdict_of
from meshnode.models.routing.advertisements import no_such_model
from meshnode.models.routing.catalog import ModelCatalog, ModelLimits

PREFIX = "/v1/"
MAX_BODY = 32 * 1024 * 1024

_FORMS: Mapping[str, Form] = {PREFIX + path: form for form, path in PATHS.items()}
#: Request headers forwarded upstream. Never credentials: the endpoint supplies its own.
_PASSED_ON = (b"anthropic-version", b"anthropic-beta", b"openai-beta")
#: Prefixes of response headers forwarded to the client.
_PASSED_BACK = (
    "retry-after", "x-ratelimit-", "anthropic-ratelimit-", "request-id", "x-request-id", "x-should-retry", "openai-",
    "x-meshnode-cache", "x-meshnode-estimated", "x-meshnode-ignored-tools", VERDICT, ADVICE, "age",
)  # fmt: skip
_PLAIN = (b"cache-control", b"no-store"), (b"x-content-type-options", b"nosniff")
_JSON = (b"content-type", b"application/json")
#: The mesh has already retried, and client retries would multiply the attempts.
_NO_RETRY = (b"x-should-retry", b"false")
#: Without this, nginx buffers a stream until its buffer is full.
_UNBUFFERED = (b"x-accel-buffering", b"no")
_EVENTS = (b"content-type", b"text/event-stream; charset=utf-8")

log = get_logger("meshnode.gateway")


class Offer(Protocol):
    """A model that some node of the mesh offers."""

    @property
    def model(self) -> str:
        """The model's name in the mesh."""
        ...


class Models(Protocol):
    """The part of `meshnode.models.service` that the gateway uses."""

    def ask(self, call: Call) -> Awaitable[Answer]:
        """Send a request and return the response. Raises MeshError."""
        ...

    def offers(self) -> Iterable[tuple[str, Offer]]:
        """Return (node id, offer) for every endpoint."""
        ...


class _RoutingFields(msgspec.Struct):
    """The request fields that the gateway reads."""

    model: str | None = None
    stream: bool | None = None


_decode_routing_fields = msgspec.json.Decoder(_RoutingFields).decode


class ModelGateway:
    """The model gateway. Clients send one of `keys` as `Authorization: Bearer` or `x-api-key`.

    is_open: whether the node has joined its mesh, and so knows the available models.
    admits: whether to accept a request of this origin; a draining node accepts only those of its running tasks.
    catalog: without it, no token limits are listed, and only background responses created here can be fetched.
    """

    def __init__(
        self,
        models: Models,
        keys: GatewayKeys,
        *,
        is_open: Callable[[], bool] = lambda: True,
        admits: Callable[[Origin], bool] = lambda _: True,
        catalog: ModelCatalog | None = None,
    ) -> None:
        self._catalog = catalog
        self._background_models: set[str] = set()
        self._admits = admits
        self._models = models
        self._is_open = is_open
        self.keys = keys
        self._revocations = RevocationWatcher(keys.personal)
        self._limiter = RequestLimiter(capacity().model_requests)
        self._created_at = int(time.time())

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        headers = dict(scope["headers"])
        task = asyncio.current_task()
        assert task is not None
        client = client_of(scope)
        waits = set() if client is None else client.cancel_on_close
        waits.add(task)
        writer = ResponseWriter(send, _FORMS.get(scope["path"]), headers)
        try:
            await self._handle(scope, headers, receive, writer)
        except MeshError as error:
            if isinstance(error, CredentialError):
                self.keys.audit_rejection(scope, error)
            await writer.fail(error)
        except asyncio.CancelledError:
            # Either the server is shutting down, or the client disconnected and will not see this.
            await writer.fail(Closed("this node is stopping; retry on another node"))
        except Exception as error:
            log.error("model request failed", path=scope["path"], error=repr(error), exc_info=error)
            await writer.fail(MeshError(f"{type(error).__name__} while handling the request; see the node's log"))
        finally:
            waits.discard(task)

    @staticmethod
    def lacks_prefix(path: str) -> bool:
        """Return whether the path is a gateway path that is missing its /v1 prefix."""
        return PREFIX + path.lstrip("/") in _FORMS

    async def refuse(self, scope: Scope, send: Send, code: str, message: str) -> None:
        """Send an access control error in the client's API format."""
        await ResponseWriter(send, _FORMS.get(scope["path"]), dict(scope["headers"])).fail(Refused(code, message))

    async def _handle(
        self, scope: Scope, headers: Mapping[bytes, bytes], receive: Receive, writer: ResponseWriter
    ) -> None:
        holder = self.keys.authenticate(headers)
        if not self._is_open():
            raise Closed("this node is joining its mesh; retry shortly", retry_after_s=1.0)
        if not self._admits(holder.origin):
            raise Closed("this node is leaving the mesh; retry on another node", retry_after_s=1.0)
        path, method = scope["path"], scope["method"]
        form = writer.form
        if form is not None and method == "POST":
            admission = self._limiter.admit()
            try:
                body = await receive_body(scope, receive, admission, MAX_BODY)
                call = self._parse(form, body, headers, holder)
                holder.require_model(call.model, call.fields)
                answer = await self._request(call, holder)
                if form == "responses" and answer.status < 400 and "background" in call.fields:
                    self._background_models.add(call.model)
                await writer.relay(answer, call, client_of(scope))
            finally:
                admission.release()
        elif path == "/v1/models" and method in ("GET", "HEAD"):
            await writer.send_json(200, msgspec.json.encode(await self._list(holder)))
        elif path.startswith("/v1/models/") and method in ("GET", "HEAD"):
            await writer.send_json(
                200, msgspec.json.encode(await self._one(holder, unquote(path.removeprefix("/v1/models/"))))
            )
        elif route := STORED_RESPONSE.fullmatch(path):
            writer.form, admission = "responses", self._limiter.admit()
            try:
                call = await self._with_issuer(stored_response_call(scope, route, holder.origin), route["id"], holder)
                await writer.relay(await self._request(call, holder), call, client_of(scope))
            finally:
                admission.release()
        elif form is not None or path == "/v1/models":
            raise Refused("wrong_method", f"{path} requires {'GET' if form is None else 'POST'}, not {method}")
        else:
            available = ", ".join([PREFIX + "models", *_FORMS])
            raise Refused("unknown_command", f"{path} is not supported; available: {available}")

    def _request(self, call: Call, holder: KeyHolder) -> Awaitable[Answer]:
        response = self._models.ask(call)
        return response if holder.personal is None else self._revocations.until_revoked(holder.personal, response)

    def _parse(self, form: Form, body: bytes, headers: Mapping[bytes, bytes], holder: KeyHolder) -> Call:
        return _call(form, body, headers, holder.origin, holder.model)

    async def _with_issuer(self, call: Call, response_id: str, holder: KeyHolder) -> Call:
        issuers = [] if self._catalog is None else await self._catalog.issuers(response_id)
        offered = () if self._catalog is None else self._names(holder)
        allowed = sorted({*offered, *filter(holder.may_use, self._background_models)})
        return await with_issuer(call, issuers, allowed, self._models.ask)

    async def _list(self, holder: KeyHolder) -> dict[str, Any]:
        """List models with both OpenAI's and Anthropic's fields; each SDK ignores the other's."""
        found = await self._described(self._names(holder))
        ends = {"first_id": found[0]["id"], "last_id": found[-1]["id"]} if found else {}
        return {"object": "list", "data": found, "has_more": False, **ends}

    async def _one(self, holder: KeyHolder, name: str) -> dict[str, Any]:
        names = self._names(holder)
        if name not in names and other_spelling(name) not in names:
            raise no_such_model(name, names)
        return (await self._described([name if name in names else other_spelling(name)]))[0]

    def _names(self, holder: KeyHolder) -> list[str]:
        names = {offer.model for _, offer in self._models.offers()} - WILDCARDS.keys()
        return sorted(filter(holder.may_use, names))

    async def _described(self, names: list[str]) -> list[dict[str, Any]]:
        limits = {} if self._catalog is None else await self._catalog.limits()
        return [self._entry(name, limits.get(name) or ModelLimits()) for name in names]

    def _entry(self, name: str, limits: ModelLimits) -> dict[str, Any]:
        created_at = datetime.fromtimestamp(self._created_at, UTC).isoformat()
        values = {"id": name, "object": "model", "created": self._created_at, "owned_by": "meshnode"}
        if limits.context_tokens is not None:  # OpenRouter's name, which most clients read, and Anthropic's
            values |= dict.fromkeys(("context_length", "max_input_tokens"), limits.context_tokens)
        if limits.max_output_tokens is not None:
            values["max_tokens"] = limits.max_output_tokens
        return {**values, "type": "model", "display_name": name, "created_at": created_at}


class ResponseWriter:
    """Writes the response to one request in the client's API format."""

    def __init__(self, send: Send, form: Form | None, headers: Mapping[bytes, bytes]) -> None:
        self.has_retried = True  # False if the client's own retries are the only ones
        self.form = form
        self._send = send
        self._vendor: Vendor = "anthropic" if form in ANTHROPIC_FORMS or b"anthropic-version" in headers else "openai"
        self.has_begun = False
        self._has_ended = False

    async def relay(self, answer: Answer, call: Call, client: HttpServerProtocol | None) -> None:
        """Relay the upstream response."""
        headers = [
            (name.encode(), value.encode()) for name, value in answer.headers.items() if name.startswith(_PASSED_BACK)
        ]
        if answer.endpoint:
            headers.append(_endpoint_header(answer.endpoint))
        if answer.status >= 400 and verdict_of(answer) is Verdict.KEY_REJECTED:
            # The node's upstream key was rejected, not the client's. Hide the body, which may quote it.
            error = RemoteError(
                f"the model server of {answer.endpoint or 'this model'} rejected the node's API key ({answer.status}); "
                f"{answer.headers.get(ADVICE) or 'run `meshnode doctor` for details'}"
            )
            await self.fail(error, Verdict.KEY_REJECTED)
            return
        if answer.status >= 500 and self.has_retried and "x-should-retry" not in answer.headers:
            headers.append(_NO_RETRY)
        if answer.body is not None:
            if call.stream and answer.status == 200:
                await self._send_body(200, as_events(call.form, answer.body), [_EVENTS, *_PLAIN, *headers])
            else:
                await self.send_json(answer.status, answer.body, headers)
            return
        await self._stream(answer, [_EVENTS, _UNBUFFERED, *_PLAIN, *headers], client, reports_error)

    async def pass_on(self, answer: Answer, client: HttpServerProtocol | None) -> None:
        """Relay a response as it is, with all its headers."""
        given = {"content-type": (_JSON if answer.body is not None else _EVENTS)[1].decode(), **answer.headers}
        headers = [(name.encode(), value.encode("latin-1", "replace")) for name, value in given.items()]
        if answer.body == b"" and "content-length" in given:  # the response to HEAD
            await self._begin(answer.status, headers)
            await self._end(b"")
        elif answer.body is not None:
            await self._send_body(answer.status, answer.body, headers)
        else:
            await self._stream(answer, headers, client, partial(has_error_event, content_type=given["content-type"]))

    async def _stream(
        self,
        answer: Answer,
        headers: list[tuple[bytes, bytes]],
        client: HttpServerProtocol | None,
        has_error: Callable[[bytes], bool],
    ) -> None:
        assert client is not None, "streams need the node's own HTTP server"
        chunks = answer.chunks
        try:
            await self._begin(answer.status, headers)
            await chunks.pipe(client.write_chunk, client.drain)
        except MeshError:
            if not has_error(chunks.last_chunk):  # otherwise the client already has the server's own error event
                raise
        finally:
            await chunks.aclose()
        await self._end(b"")

    def send_json(self, status: int, body: bytes, headers: Iterable[tuple[bytes, bytes]] = ()) -> Awaitable[None]:
        """Send a complete JSON response."""
        return self._send_body(status, body, [_JSON, *_PLAIN, *headers])

    async def fail(self, error: MeshError, verdict: Verdict | None = None) -> None:
        """Send an error response, or a final error event if streaming has started."""
        if self._has_ended:  # the client has disconnected while the handler was cleaning up
            return
        if self.has_begun:
            await self._end(error_event(error, self.form or "chat"))
            return
        status = status_of(error)
        if verdict is None and status >= 429:  # below that, the gateway itself has rejected the request
            verdict = verdict_of(error)
        headers = [] if verdict is None else [(VERDICT.encode(), verdict.encode())]
        if error.retry_after_s > 0:
            headers += [(b"retry-after", b"%d" % max(1, round(error.retry_after_s)))]
        elif status in (502, 504) and self.has_retried:
            headers.append(_NO_RETRY)
        if status == 401:
            headers += [(b"www-authenticate", b'Bearer realm="models"')]
        await self.send_json(status, error_body(error, self._vendor), headers)

    async def _send_body(self, status: int, body: bytes, headers: list[tuple[bytes, bytes]]) -> None:
        await self._begin(status, [(b"content-length", b"%d" % len(body)), *headers])
        await self._end(body)

    def _end(self, body: bytes) -> Awaitable[None]:
        self._has_ended = True
        return self._send({"type": "http.response.body", "body": body})

    def _begin(self, status: int, headers: list[tuple[bytes, bytes]]) -> Awaitable[None]:
        self.has_begun = True
        return self._send({"type": "http.response.start", "status": status, "headers": headers})


@lru_cache(1024)
def _endpoint_header(endpoint: str) -> tuple[bytes, bytes]:
    return b"x-meshnode-endpoint", quote(endpoint, safe="/:@ ").encode()  # node names may contain any character


def _call(form: Form, body: bytes, headers: Mapping[bytes, bytes], origin: Origin, model: str = "") -> Call:
    if headers.get(b"content-encoding", b"identity").lower() != b"identity":
        raise InvalidInput("compressed bodies are not supported; send the body uncompressed")
    try:
        fields = decode_fields(body)
        routing = _decode_routing_fields(encode({"model": fields.get("model"), "stream": fields.get("stream")}))
    except UNDECODABLE as error:
        raise InvalidInput(f"the body is not a valid JSON model request: {error}") from None
    if not routing.model:
        raise InvalidInput("`model` is missing; GET /v1/models lists the available models")
    passed_on = {name.decode(): headers[name].decode("latin-1") for name in _PASSED_ON if name in headers}
    if trace := headers.get(b"traceparent"):
        origin = msgspec.structs.replace(origin, trace=trace[:128].decode("latin-1"))
    stream = bool(routing.stream) and form not in INPUT_ONLY
    cache_control = headers.get(b"cache-control", b"").decode("latin-1")
    call = Call(model or routing.model, form, body, stream, passed_on, origin, cache_control=cache_control)
    vars(call)["fields"] = fields  # fills the cached property
    return call
