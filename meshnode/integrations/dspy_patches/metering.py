"""Meters the requests of an ordinary `dspy.LM`, which calls its provider without the gateway.

The hook is around DSPy's single attempt: below its cache and inside its retries, so it sees exactly what is billed.
A node meters the attempt in a worker, and in a client while a named run or a run's metric is in progress. Otherwise
the hook only prices it, for a usage tracker that keeps costs. Either way it uses the gateway's parsers and prices.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import Any
from urllib.parse import urlsplit

import dspy
import msgspec

from channels.text import readable
from meshnode.core.addresses import is_loopback
from meshnode.core.config.models import ModelSettings
from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError
from meshnode.integrations import dspy_provider
from meshnode.integrations.dspy_patches import hooks, table, wire
from meshnode.integrations.dspy_patches.upstream import has_worker_key, is_mesh_model, key_of
from meshnode.models.blocking_api import wait_for
from meshnode.models.gateway_address import job_hook
from meshnode.models.limits.price_list import find_listed
from meshnode.models.limits.prices import price_of
from meshnode.models.node_services import UNPRICED, Admission, DirectRequest, NodeServices, Settlement, uncovered_error
from meshnode.models.request_types import Answer, Call, Usage
from meshnode.models.responses.token_usage import usage_in
from meshnode.models.responses.verdicts import verdict_of
from meshnode.programs.adapters import is_worker_process
from meshnode.programs.client_libraries import uncovered_clients
from meshnode.programs.tasks.run_context import split_payer
from meshnode.recovery import Category, category_of_status

MAX_ERROR_CHARS = 4096
LONG_WAIT_S = 60.0  # for an overloaded server; an earlier refusal may come from a full queue, which a retry can pass
_MESH_KEY = "sk-mesh-"
_LOCAL_PROVIDERS = ("ollama/", "ollama_chat/")  # their default server is on this machine
_is_lowered = ContextVar("has a lowered output limit", default=False)


def is_not_about_lowered_limit(record: logging.LogRecord) -> bool:
    """Drop DSPy's warning of a truncated response that will be discarded."""
    return not (_is_lowered.get() and record.funcName == "_result")


def why_unmetered(lm: Any) -> str:
    """Return a model's name and the reason that a run's budget cannot limit it, or "" if it can."""
    if is_mesh_model(lm) or isinstance(lm, dspy.utils.DummyLM):
        return ""
    if has_mesh_key(lm):
        return f"{lm.model}: it calls a gateway with a key of its own; use dspy.LM('mesh/NAME')"
    return why_unpriced(lm)


def why_unpriced(lm: Any) -> str:
    """Like `why_unmetered`, for a budget that only needs a price."""
    if is_mesh_model(lm) or isinstance(lm, dspy.utils.DummyLM) or _is_local(lm):
        return ""
    return "" if find_listed(str(lm.model), server_of(lm)) else f"{lm.model}: {UNPRICED}"


def require_metering(models: Iterable[Any], find_gap: Callable[[Any], str]) -> None:
    """Raise before a run with a budget starts, if a hook is missing or the budget cannot limit one of these models."""
    hooks.require(table.METERING)
    if job_hook() is not None:  # the job's gateway has every request, and its own prices
        return
    for lm in models:
        if lm is not None and (gap := find_gap(lm)):
            raise uncovered_error(gap)


def _is_local(lm: Any) -> bool:
    """Return whether a model's server is on this machine; see `Call.is_local`."""
    if (server := server_of(lm)) is None:
        return str(lm.model).startswith(_LOCAL_PROVIDERS)
    return is_loopback(urlsplit(server).hostname or "")


def has_mesh_key(lm: Any) -> bool:
    """Return whether an ordinary model is addressed to a gateway, which then meters it under that key's names."""
    return key_of(lm).startswith(_MESH_KEY)


def server_of(lm: Any) -> str | None:
    """Return a model's explicit base URL without its credentials and query, or None for the vendor's."""
    if not (base := lm.kwargs.get("api_base") or lm.kwargs.get("base_url")):
        return None
    parts = urlsplit(str(base))
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"


def refuse_unmetered(lm: Any) -> None:
    """Raise if a budget applies to a call that a missing hook hides from it. Only the node knows all budgets."""
    if (check := _budget_check(lm)) is not None and check[0].may_block():
        node, request = check
        with _awaited(node, lm, node.submit(_admit_and_release(node, request))) as checked:
            wait_for(checked)


async def arefuse_unmetered(lm: Any) -> None:
    """Like `refuse_unmetered`, for an asynchronous call."""
    if (check := _budget_check(lm)) is not None:
        node, request = check
        with _awaited(node, lm, node.submit(_admit_and_release(node, request))) as checked:
            await asyncio.wrap_future(checked)


def refuse_uncovered(*code: Any, has_budget: bool = False) -> None:
    """Raise InvalidInput if a budget applies to this code, and cannot limit one of its clients."""
    node = dspy_provider.metering_node()
    if job_hook() is not None or (node is None and not has_budget):
        return
    gaps = uncovered_clients(*code)
    if not gaps:
        return
    error = uncovered_error(gaps[0])
    if has_budget:
        raise error
    if node is not None and node.may_block():  # only the node knows the other budgets
        call = Call("unknown", "chat", b"{}", origin=dspy_provider.current_origin())
        wait_for(node.submit(_admit_and_release(node, DirectRequest(call, None, why_unmetered=str(error)))))


def _budget_check(lm: Any) -> tuple[NodeServices, DirectRequest] | None:
    """Return the node to ask, and an empty request that any budget refuses; None if no hook is missing for a model."""
    problem = hooks.problem_of(table.METERING)
    if job_hook() is not None:  # its gateway learns of an inner run's budget through both
        problem = problem or hooks.problem_of(table.JOB_REQUESTS)
    if has_worker_key(lm):  # only its stand-in tells the gateway who pays
        problem = hooks.problem_of(table.MESH_MODELS)
    elif problem and _is_exempt(lm):
        return None
    if not problem or (node := dspy_provider.metering_node()) is None:
        return None
    call = Call(str(lm.model), "chat", b"{}", origin=dspy_provider.current_origin())
    return node, DirectRequest(call, server_of(lm), why_unmetered=problem)


async def _admit_and_release(node: NodeServices, request: DirectRequest) -> Admission | None:
    admission = await node.admit(request)
    return await admission.settle(Settlement())


def _attempt(original: Callable[..., Any], lm: Any, call: Any, engine: Any, *args: Any) -> None:
    if (node := _metering_node(lm)) is None or not node.may_block():
        with _as_inner_run(), _tracked(lm, args[-1]), _without_second_wait(lm, args[-2]):
            original(lm, call, engine, *args)
        return
    with _awaited(node, lm, _request_admission(node, lm, call, engine, *args)) as requested:
        admission = wait_for(requested)
    while admission is not None:
        send = _Send(node, lm, admission, *args[-2:])
        with send.watched():
            original(lm, *wire.lowered(admission.output_limit, call, engine, *args))
        with send.concluded() as settled:
            send.next = wait_for(settled)
        admission = send.next


async def _aattempt(original: Callable[..., Any], lm: Any, call: Any, engine: Any, *args: Any) -> None:
    if (node := _metering_node(lm)) is None:
        with _as_inner_run(), _tracked(lm, args[-1]), _without_second_wait(lm, args[-2]):
            await original(lm, call, engine, *args)
        return
    with _awaited(node, lm, _request_admission(node, lm, call, engine, *args)) as requested:
        admission = await asyncio.wrap_future(requested)
    while admission is not None:
        send = _Send(node, lm, admission, *args[-2:])
        with send.watched():
            await original(lm, *wire.lowered(admission.output_limit, call, engine, *args))
        with send.concluded() as settled:
            send.next = await asyncio.shield(asyncio.wrap_future(settled))
        admission = send.next


def _tracked(lm: Any, results: list[Any]) -> AbstractContextManager[None]:
    """Watch an attempt that no node meters, if the usage tracker needs its cost."""
    is_exempt = isinstance(lm, dspy.utils.DummyLM) or (is_mesh_model(lm) and is_worker_process())
    is_wanted = not is_exempt and hasattr(dspy.settings.usage_tracker, "add_cost")
    return _Attempt(lm, results).watched(reports_cost=True) if is_wanted else nullcontext()


@contextmanager
def _without_second_wait(lm: Any, state: Any) -> Iterator[None]:
    """Keep DSPy from retrying a request for which the gateway has waited in vain. Vendors' SDKs obey a header."""
    began_at = time.monotonic()
    try:
        yield
    except Exception as error:
        is_busy = category_of_status(getattr(error, "status", None) or 0) is Category.BUSY
        if is_busy and is_mesh_model(lm) and time.monotonic() - began_at > LONG_WAIT_S:
            state.retry_blocked = True
        raise


def _metering_node(lm: Any) -> NodeServices | None:
    """Return the node that meters this model's request, or None if the gateway does or nobody should."""
    node = dspy_provider.metering_node()
    return None if node is None or job_hook() is not None or _is_exempt(lm) else node


def _is_exempt(lm: Any) -> bool:
    return is_mesh_model(lm) or isinstance(lm, dspy.utils.DummyLM) or has_mesh_key(lm)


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


def _request_admission(node: NodeServices, lm: Any, call: Any, *args: Any) -> Future[Admission | None]:
    described = Call(
        str(lm.model), *wire.request_of(call, *args), origin=dspy_provider.current_origin(), is_local=_is_local(lm)
    )
    return node.submit(node.admit(DirectRequest(described, server_of(lm), wire.may_lower(lm, call, *args))))


@contextmanager
def _awaited(node: NodeServices, lm: Any, admission: Future[Admission | None]) -> Iterator[Future[Admission | None]]:
    """Let the block wait for an admission. A refusal becomes the error that a gateway's would."""

    def release(admitted: Future[Admission | None]) -> None:
        if not admitted.cancelled() and admitted.exception() is None and (unused := admitted.result()):
            node.submit(unused.settle(Settlement()))

    try:
        yield admission
    except (BudgetUsedUp, InvalidInput) as error:
        raise dspy.LMBillingError(str(error), model=lm.model, status=402, provider_code="limit_reached") from error
    except MeshError as error:
        raise dspy.LMServerError(str(error), model=lm.model, status=503) from error
    except BaseException:  # the caller was interrupted, perhaps just after it was admitted
        admission.add_done_callback(release)
        raise


class _Send:
    """One send of an admitted request. state, results: DSPy's records of the attempt. next: see `Admission.settle`."""

    def __init__(self, node: NodeServices, lm: Any, admission: Admission, state: Any, results: list[Any]) -> None:
        self.next: Admission | None = None
        self._node = node
        self._lm = lm
        self._admission = admission
        self._state = state
        self._results = results
        self._earlier = len(results)
        self._attempt = _Attempt(lm, results)
        self._error: BaseException | None = None

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Watch the block's request. Its error is raised by `concluded`, unless the lowered limit has caused it."""
        token = _is_lowered.set(self._admission.output_limit is not None)
        try:
            with self._attempt.watched(reports_cost=not is_worker_process()):  # a worker's node adds it to the task
                yield
        except BaseException as error:
            self._error = error
        finally:
            _is_lowered.reset(token)

    @contextmanager
    def concluded(self) -> Iterator[Future[Admission | None]]:
        """Settle the request, for the block to wait for `next`. A response that was cut short is discarded."""
        limit = self._admission.output_limit
        usage = self._attempt.usage
        settlement = Settlement(usage) if limit is None else self._attempt.settlement(self._error)
        settled = self._node.submit(self._admission.settle(settlement))
        is_suspect = settlement.ending or (limit is not None and usage is not None and usage.completion >= limit)
        with _awaited(self._node, self._lm, settled) if is_suspect else suppress(MeshError):  # if the node is gone
            yield settled
        if self.next is not None:
            del self._results[self._earlier :]
            vars(self._state).update(vars(type(self._state)()))  # its fields differ between DSPy's versions
        elif self._error is not None:
            raise self._error


class _Attempt:
    """One attempt. results: the list to which DSPy appends each billed response.

    usage: the usage to charge once it has ended: reported, or to be estimated, or None if it was not billed.
    """

    def __init__(self, lm: Any, results: list[Any]) -> None:
        self._lm = lm
        self._results = results
        self._earlier = len(results)
        self._bodies = wire.Bodies()
        self.usage: Usage | None = None

    @contextmanager
    def watched(self, *, reports_cost: bool) -> Iterator[None]:
        """Find the usage of the block's request. reports_cost: give its cost to the usage tracker."""
        bodies, error = self._bodies, None
        try:
            with wire.capturing(bodies):
                yield
        except BaseException as raised:
            error = raised
            raise
        finally:
            self.usage = self._usage_of(list(wire.usages_in(bodies)), error)
            if reports_cost:
                self._report_cost()

    def settlement(self, error: BaseException | None) -> Settlement:
        """Return the usage with the reason why the request ended."""
        if self.usage is not None:
            return Settlement(self.usage, "at limit" if wire.ends_at_limit(self._bodies) else "")
        status = getattr(error, "status", None) or getattr(error, "status_code", None)
        message = readable(str(getattr(error, "message", error))[:MAX_ERROR_CHARS])
        body = msgspec.json.encode({"error": {"message": message}})
        if isinstance(status, int) and verdict_of(Answer(status, body)).blame == "request":
            return Settlement(ending="refused", error=message)
        return Settlement()

    def _usage_of(self, seen: list[Usage], error: BaseException | None) -> Usage | None:
        reported = [usage for usage in seen if not usage.estimated]
        if reported and all(usage == reported[0] for usage in reported):  # a client may copy a response
            return reported[0]
        is_answered = len(self._results) > self._earlier
        # A custom engine may use another HTTP client or several requests, which leaves DSPy's own counters.
        if is_answered and (usage := usage_in(msgspec.json.encode({"usage": self._results[-1].usage}, enc_hook=dict))):
            return usage
        if seen:
            return seen[-1]
        timed_out = "Timeout" in type(error).__name__ and getattr(error, "status", None) is None
        return Usage(estimated=True) if is_answered or timed_out or not isinstance(error, Exception) else None

    def _report_cost(self) -> None:
        tracker, name = dspy.settings.usage_tracker, str(self._lm.model)
        if self.usage is None or not hasattr(tracker, "add_cost"):
            return
        if (price := price_of(name, ModelSettings(base=server_of(self._lm)))) is not None:
            tracker.add_cost(name, price.of(self.usage))
