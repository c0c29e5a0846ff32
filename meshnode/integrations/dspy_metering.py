"""Meters the requests of an ordinary `dspy.LM`, which calls its provider without the gateway.

The hook is around DSPy's single attempt: below its cache and inside its retries, so it sees exactly what is billed.
It applies in a worker, and in a client while a named run or a run's metric is in progress.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import urlsplit

import dspy
import msgspec

from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError
from meshnode.integrations import dspy_provider
from meshnode.integrations.dspy_hooks import EXECUTION, wrap
from meshnode.integrations.dspy_upstream import is_mesh_model, key_of
from meshnode.models.blocking_api import wait_for
from meshnode.models.gateway_address import job_hook
from meshnode.models.limits.price_list import find_listed
from meshnode.models.node_services import DirectRequest, NodeServices, Settle
from meshnode.models.request_types import Call, Usage, UsageDetails
from meshnode.programs.tasks.run_context import split_payer

UNPRICED = "its price is unknown; if it is not free, offer it as a mesh model with price_input and price_output"
_MESH_KEY = "sk-mesh-"


@functools.cache
def install() -> None:
    """Install the wrappers, once."""
    wrap(EXECUTION, "_attempt", _attempt)
    wrap(EXECUTION, "_aattempt", _aattempt)


def why_unmetered(lm: Any) -> str:
    """Return a model's name and the reason that a run's budget cannot limit it, or "" if it can."""
    if is_mesh_model(lm) or isinstance(lm, dspy.utils.DummyLM):
        return ""
    if has_mesh_key(lm):
        return f"{lm.model}: it calls a gateway with a key of its own; use dspy.LM('mesh/NAME')"
    return "" if find_listed(str(lm.model), server_of(lm)) else f"{lm.model}: {UNPRICED}"


def has_mesh_key(lm: Any) -> bool:
    """Return whether an ordinary model is addressed to a gateway, which then meters it under that key's names."""
    return key_of(lm).startswith(_MESH_KEY)


def server_of(lm: Any) -> str | None:
    """Return a model's explicit base URL without its credentials and query, or None for the vendor's."""
    if not (base := lm.kwargs.get("api_base") or lm.kwargs.get("base_url")):
        return None
    parts = urlsplit(str(base))
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"


def _attempt(original: Callable[..., Any], lm: Any, call: Any, *args: Any) -> None:
    if (node := _metering_node(lm)) is None or not node.may_block():
        with _as_inner_run():
            original(lm, call, *args)
        return
    with _admission(node, lm, call) as admission:
        settle = wait_for(admission)
    attempt = _Attempt(args[-1])
    try:
        original(lm, call, *args)
    except BaseException as error:
        attempt.error = error
        raise
    finally:
        with suppress(MeshError):  # the node is gone, but the response is paid for
            node.submit(settle(attempt.usage())).result()


async def _aattempt(original: Callable[..., Any], lm: Any, call: Any, *args: Any) -> None:
    if (node := _metering_node(lm)) is None:
        with _as_inner_run():
            await original(lm, call, *args)
        return
    with _admission(node, lm, call) as admission:
        settle = await asyncio.wrap_future(admission)
    attempt = _Attempt(args[-1])
    try:
        await original(lm, call, *args)
    except BaseException as error:
        attempt.error = error
        raise
    finally:
        with suppress(MeshError):  # as above
            await asyncio.shield(asyncio.wrap_future(node.submit(settle(attempt.usage()))))


def _metering_node(lm: Any) -> NodeServices | None:
    """Return the node that meters this model's request, or None if the gateway does or nobody should."""
    node = dspy_provider.metering_node()
    is_exempt = (
        node is None
        or job_hook() is not None
        or is_mesh_model(lm)
        or isinstance(lm, dspy.utils.DummyLM)
        or has_mesh_key(lm)
    )
    return None if is_exempt else node


@contextmanager
def _as_inner_run() -> Iterator[None]:
    """Inside a job, have its gateway apply the budget of the current run too."""
    if (hook := job_hook()) is None or dspy_provider.metering_node() is None:
        yield
        return
    payer = dspy_provider.current_origin().run
    token = hook.inner_run.set(split_payer(payer)[1] or payer)
    try:
        yield
    finally:
        hook.inner_run.reset(token)


@contextmanager
def _admission(node: NodeServices, lm: Any, call: Any) -> Iterator[Future[Settle]]:
    """Request admission, for the block to wait for. A refusal becomes the error that a gateway's would."""

    def release(admitted: Future[Settle]) -> None:
        if not admitted.cancelled() and admitted.exception() is None:
            node.submit(admitted.result()(None))

    described = Call(str(lm.model), "chat", _body_of(call), origin=dspy_provider.current_origin())
    admission = node.submit(node.admit(DirectRequest(described, server_of(lm))))
    try:
        yield admission
    except BudgetUsedUp as error:
        raise dspy.LMBillingError(str(error), model=lm.model, status=402, provider_code="limit_reached") from error
    except InvalidInput as error:
        raise dspy.LMInvalidRequestError(str(error), model=lm.model, status=400) from error
    except MeshError as error:
        raise dspy.LMServerError(str(error), model=lm.model, status=503) from error
    except BaseException:  # the caller was interrupted, perhaps just after it was admitted
        admission.add_done_callback(release)
        raise


def _body_of(call: Any) -> bytes:
    """Return the parts of a request that determine its cost, as a chat request."""
    if (request := call.request) is None:  # DSPy 3.4 still prepares most calls in OpenAI's format
        names = ("messages", "max_tokens", "max_completion_tokens", "n", "tools", "service_tier")
        body = {name: call.legacy[name] for name in names if name in call.legacy}
    else:
        from dspy.clients.lm15_boundary import history_messages

        tools = [{"type": "function", "function": repr(tool)} for tool in request.tools]
        body = {"messages": history_messages(request), "max_tokens": request.config.max_tokens, "tools": tools}
    return msgspec.json.encode(body, enc_hook=repr)


class _Attempt:
    """The outcome of one attempt. results: the list to which DSPy appends each billed response."""

    def __init__(self, results: list[Any]) -> None:
        self._results = results
        self._earlier = len(results)
        self.error: BaseException | None = None

    def usage(self) -> Usage | None:
        """Return the usage to charge: reported, or to be estimated, or None if the request was not billed."""
        if len(self._results) > self._earlier:
            return _usage_of(self._results[-1].usage)
        error = self.error
        timed_out = "Timeout" in type(error).__name__ and getattr(error, "status", None) is None
        return Usage(estimated=True) if timed_out or not isinstance(error, Exception) else None


def _usage_of(reported: Mapping[str, Any]) -> Usage:
    prompt = reported.get("prompt_tokens") or reported.get("input_tokens") or 0
    completion = reported.get("completion_tokens") or reported.get("output_tokens") or 0
    details = dict(reported.get("prompt_tokens_details") or reported.get("input_tokens_details") or {})
    written = details.get("cache_creation_tokens") or 0
    return Usage(
        prompt,
        completion,
        details.get("cached_tokens") or 0,
        estimated=not (prompt or completion),
        details=UsageDetails(written=written) if written else None,
    )
