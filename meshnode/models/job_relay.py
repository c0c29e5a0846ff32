"""Sends the model requests of a job's clients and workers to its gateway, which budgets, records and replays them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any
from urllib.parse import unquote

from consensus.machines.ledger import NANO
from meshnode.models.http_client import HttpConnectionPool, UpstreamResponse
from meshnode.models.http_client.client_settings import ClientSettings
from meshnode.models.json_bodies import encode
from meshnode.models.providers.http_responses import StreamsWithUsage, buffered_response
from meshnode.models.request_types import PATHS, Answer, Call, Usage
from meshnode.models.responses.verdicts import VERDICT
from meshnode.programs.tasks.run_context import split_payer

RUN_HEADER = "x-meshnode-run"
BUDGETED_HEADER = "x-meshnode-run-budgeted"  # present if that run has a budget of its own


class JobRelay:
    """gateway: its URL, with the attempt's key. price: returns the cost of a model's usage in dollars, if known."""

    def __init__(self, gateway: str, run_id: str, price: Callable[[str, Usage], float | None]) -> None:
        self._server = HttpConnectionPool(f"{gateway}/v1", {}, client=ClientSettings())
        self._streams = StreamsWithUsage()
        self._run_id = run_id
        self._price = price

    async def ask(self, call: Call) -> Answer:
        """Send a request in one of the formats of `PATHS`. Raises MeshError."""
        received: dict[str, str] = {}
        post = partial(self._post, call, received)
        response = await self._streams.request(call, post) if call.stream else buffered_response(await post({}))
        response.headers = {**response.headers, **({VERDICT: received[VERDICT]} if VERDICT in received else {})}
        response.endpoint = unquote(received.get("x-meshnode-endpoint", ""))
        response.when_read(partial(self._set_cost, call.model))
        return response

    async def aclose(self) -> None:
        """Abort all connections."""
        await self._server.aclose()

    async def _post(self, call: Call, received: dict[str, str], changes: Mapping[str, Any]) -> UpstreamResponse:
        run = call.origin.inner_run or split_payer(call.origin.run)[1] or call.origin.run
        headers = {**call.headers, RUN_HEADER: "" if run == self._run_id else run}
        origin = call.origin
        if origin.inner_has_budget if origin.inner_run else origin.has_budget or split_payer(origin.run)[1]:
            headers[BUDGETED_HEADER] = "1"
        headers["cache-control"] = "no-cache" if call.reuse is False else call.cache_control
        reply = await self._server.post(
            PATHS[call.form], encode({**call.fields, "model": call.model, **changes}), headers
        )
        received.update(reply.headers)
        return reply

    def _set_cost(self, model: str, _: BaseException | None, usage: Usage | None) -> None:
        """A replayed response has its price too, so that a search which compares costs repeats its choices."""
        if usage is not None:
            usd = self._price(model, usage)
            usage.money, usage.details = None if usd is None else round(usd * NANO), None
