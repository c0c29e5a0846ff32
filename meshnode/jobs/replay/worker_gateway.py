"""The gateway for a job's workers on another host. It has the routes of the job's own, but records nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import asynccontextmanager

from msgspec.structs import replace

from meshnode.jobs.replay.listener import Client, Listener
from meshnode.jobs.replay.named_servers import NamedCall, NamedServers
from meshnode.jobs.replay.server_checks import budget_refusal
from meshnode.jobs.replay.vendor_routes import JobVariables
from meshnode.models.gateway_address import BASE_VARIABLE, KEY_VARIABLE
from meshnode.models.request_types import Answer, Call, Origin, with_changes
from meshnode.models.service import Models


@asynccontextmanager
async def open_worker_gateway(models: Models, run_id: str, variables: JobVariables) -> AsyncIterator[Mapping[str, str]]:
    """Serve model requests at a job's expense, and provide the variables that direct clients here."""
    named_servers = NamedServers(models)

    async def respond(call: Call, _: Client) -> Answer:
        call = with_changes(call, origin=replace(call.origin, run=run_id, inner_run=""))
        return await (models.ask_for_run(call, ask_named_server) if isinstance(call, NamedCall) else models.ask(call))

    def ask_named_server(call: Call) -> Awaitable[Answer]:
        assert isinstance(call, NamedCall)
        return named_servers.ask(call)

    async def refuse(reason: str) -> bool:
        call = Call("", "chat", b"{}", origin=Origin(run=run_id))
        call = call if models.job_terms is None else await models.job_terms(call)
        return (await models.observed(call, budget_refusal(models, reason, call))).status >= 400

    listener = Listener(respond, models, variables, {offer.model for _, offer in models.offers()}, refuse)
    try:
        await listener.server.start()
        # `mesh/` models keep the node's gateway, which attributes each request to its task.
        yield {name: value for name, value in listener.environment.items() if name not in (BASE_VARIABLE, KEY_VARIABLE)}
    finally:
        await listener.server.close()
        await named_servers.aclose()
