"""Recovers what a `dspy.LM` sends to its provider and gets back, for the gateway's parsers.

DSPy and LiteLLM normalize both, and drop much of what sets the price, such as the service tier and server tools.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

import dspy
import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.models.limits.cut_responses import states_limit
from meshnode.models.limits.request_profile import profile_of
from meshnode.models.request_types import Call, Form, Usage
from meshnode.models.responses.other_formats import payloads_of, usage_of
from meshnode.models.responses.status import embedded_error, stream_status
from meshnode.models.responses.token_usage import usage_in

#: The body chunks of successful HTTP responses, by the client library's response object.
Bodies = dict[Any, list[bytes]]
_bodies: ContextVar[Bodies | None] = ContextVar("dspy response bodies", default=None)


def request_of(call: Any, engine: Any, *args: Any) -> tuple[Form, bytes]:
    """Return the format and the body of the request that an engine sends. The arguments are those of an attempt."""
    from dspy.clients.backend_selection import CLIENT_KEYS
    from dspy.clients.lm15_boundary import history_messages, request_kwargs

    if (request := _request_in(call, *args)) is None:
        fields = {name: value for name, value in call.legacy.items() if name not in CLIENT_KEYS}
    else:
        try:
            if hasattr(engine, "_target"):
                provider, routed = engine._target(request)
                wire, _ = getattr(provider, "_inner", provider)._build(routed, stream=False, planning=True)
                fields = msgspec.json.decode(wire.body)
            else:
                fields = request_kwargs(request, getattr(engine, "model_type", "chat"))
        except Exception:  # a custom engine may accept it all the same, and any other reports the problem itself
            fields = {"messages": history_messages(request), "max_tokens": request.config.max_tokens}
    fields |= fields.pop("extra_body", None) or {}
    form: Form
    if "contents" in fields:
        form = "gemini"
    elif "input" in fields:
        form = "responses"
    else:
        form = "chat"
    return form, msgspec.json.encode(fields, enc_hook=repr)


def _request_in(call: Any, *args: Any) -> Any:
    """Return an attempt's `Request`, or None if it sends `call.legacy`.

    DSPy 3.4 prepares most calls in OpenAI's format, and converts them only for engines other than LiteLLM.
    """
    from dspy.lm15 import Request

    return next((one for one in (call.request, *args) if isinstance(one, Request)), None)


def may_lower(lm: Any, call: Any, *args: Any) -> bool:
    """Return whether `lowered` applies to an attempt, and its response stays unseen until it has ended."""
    if not isinstance(lm.engine, str) or dspy.settings.send_stream is not None:
        return False
    if (request := _request_in(call, *args)) is not None:
        return "max_" not in repr(request.config.extensions)
    is_usual = call.managed and call.n == 1 and lm.model_type == "chat"
    return is_usual and "max_" not in repr(call.legacy.get("extra_body"))


def lowered(tokens: int | None, call: Any, *args: Any) -> tuple[Any, ...]:
    """Return an attempt's arguments, changed so that the provider gets this output limit, if there is one."""
    if tokens is None:
        return call, *args
    request = _request_in(call, *args)

    def at_most(limit: int) -> tuple[Any, ...]:
        if request is None:
            name = "max_completion_tokens" if "max_completion_tokens" in call.legacy else "max_tokens"
            return replace(call, legacy=call.legacy | {name: limit}), *args
        changed = replace(request, config=replace(request.config, max_tokens=limit))
        prepared = replace(call, request=changed) if call.request is request else call
        return prepared, *(changed if one is request else one for one in args)

    sent = profile_of(Call("", *request_of(*at_most(tokens)))).max_output or tokens
    return at_most(2 * tokens - sent)  # for Claude, DSPy adds the budget for thinking


@contextmanager
def capturing(bodies: Bodies) -> Iterator[None]:
    """Collect the responses that this context reads."""
    token = _bodies.set(bodies)
    try:
        yield
    finally:
        _bodies.reset(token)


def usages_in(bodies: Bodies) -> Iterator[Usage]:
    """Yield what the gateway would charge for each response. One that has only an error is free."""
    for response, chunks in bodies.items():
        body, headers = b"".join(chunks), _headers_of(response)
        usage = None
        with suppress(*UNDECODABLE):
            usage = usage_in(body)
        usage = usage or usage_of(payloads_of(body, headers.get("content-type", "")), headers)
        if not (usage.estimated and _has_only_error(body)):
            yield usage


def ends_at_limit(bodies: Bodies) -> bool:
    """Return whether a response names a limit as the reason for its end."""
    return any(
        states_limit(payloads_of(b"".join(chunks), _headers_of(response).get("content-type", "")))
        for response, chunks in bodies.items()
    )


def _has_only_error(body: bytes) -> bool:
    status = stream_status(body)
    return embedded_error(body) is not None or (status.error is not None and not status.has_output)


def _headers_of(response: Any) -> Mapping[str, str]:
    return {name.lower(): value for name, value in dict(response.headers).items()}


def _copy_of(response: Any) -> list[bytes] | None:
    """Return the list that is to receive a response's chunks, if it is captured."""
    if (bodies := _bodies.get()) is None or (getattr(response, "status_code", None) or response.status) >= 300:
        return None
    bodies[response] = []
    return bodies[response]


def _read(original: Callable[..., Iterator[bytes]], response: Any, *args: Any, **options: Any) -> Iterator[bytes]:
    chunks, copy = original(response, *args, **options), _copy_of(response)
    return chunks if copy is None else _copied(chunks, copy)


def _copied(chunks: Iterator[bytes], copy: list[bytes]) -> Iterator[bytes]:
    for chunk in chunks:
        copy.append(chunk)
        yield chunk


def _aread(
    original: Callable[..., AsyncGenerator[bytes]], response: Any, *args: Any, **options: Any
) -> AsyncIterator[bytes]:
    chunks, copy = original(response, *args, **options), _copy_of(response)
    return chunks if copy is None else _acopied(chunks, copy)


async def _acopied(chunks: AsyncGenerator[bytes], copy: list[bytes]) -> AsyncIterator[bytes]:
    async with aclosing(chunks):
        async for chunk in chunks:
            copy.append(chunk)
            yield chunk
