"""Builds the calls for `GET /v1/responses/ID` and `POST /v1/responses/ID/cancel`, whose requests name no model."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from urllib.parse import parse_qs

import msgspec
from starlette.types import Scope

from meshnode.errors import MeshError
from meshnode.gateway.authentication import CredentialError
from meshnode.gateway.error_formats import Refused
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.request_types import Backend, Call, Origin
from meshnode.models.routing.stored_responses import StoredResponseRequest

STORED_RESPONSE = re.compile(r"/v1/responses/(?P<id>[^/]+)(?P<cancel>/cancel)?")
MAX_SEARCHED_MODELS = 32
SEARCH_TIMEOUT_S = 10.0


def stored_response_call(scope: Scope, route: re.Match[str], origin: Origin) -> Call:
    """Return the call for a request, still without its model. Raises InvalidInput or Refused."""
    cancel, query = route["cancel"] is not None, scope["query_string"].decode("latin-1")
    if scope["method"] != (method := "POST" if cancel else "GET"):
        raise Refused("wrong_method", f"this path requires {method}, not {scope['method']}")
    stream = not cancel and parse_qs(query).get("stream") == ["true"]
    body = encode(StoredResponseRequest(route["id"], cancel, query))
    call = Call("", "stored_response", body, stream, origin=origin)
    StoredResponseRequest.of(call)
    return call


async def with_issuer(call: Call, issuers: Sequence[str], allowed: Sequence[str], ask: Backend) -> Call:
    """Address the call to the model that issued its id, if the client may use that model. Raises Refused otherwise.

    If no endpoint remembers the id, as after a restart, the servers of the allowed models are searched.
    """
    response_id = StoredResponseRequest.of(call).id

    async def search(model: str) -> bool:
        fetch = Call(model, call.form, encode(StoredResponseRequest(response_id)), origin=call.origin)
        try:
            response = await ask(msgspec.structs.replace(fetch, timeout_s=SEARCH_TIMEOUT_S))
            return response.status == 200 and object_of(await response.read()).get("id") == response_id
        except CredentialError:
            raise
        except MeshError:
            return False

    if not issuers and len(allowed) == 1:
        issuers = allowed
    elif not issuers:
        searched = allowed[:MAX_SEARCHED_MODELS]
        issuers = [one for one, has in zip(searched, await asyncio.gather(*map(search, searched)), strict=True) if has]
    for model in issuers:
        if model in allowed:
            return msgspec.structs.replace(call, model=model)
    raise Refused("unknown_command", "no model has a stored response with this id; it may have expired")
