"""Answers the hooks' questions about a request that they cannot judge alone.

A server that the job has started is part of the code under test, so it is neither recorded nor budgeted; the model
requests that it sends are. Under a budget, a POST to a model server must have a price or be known to be free.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from urllib.parse import urlsplit

import psutil

from meshnode.core.config.vendors import VENDORS
from meshnode.jobs.replay.redirects import VENDOR_HOSTS
from meshnode.jobs.replay.vendor_routes import JobVariables
from meshnode.jobs.startup._meshnode_apis import base_path
from meshnode.jobs.startup._meshnode_redirect import GATEWAY_VARIABLE, is_loopback, is_this_host
from meshnode.models.limits.accounts import accounts_of
from meshnode.models.limits.middleware import limit_error
from meshnode.models.limits.price_list import find_listed
from meshnode.models.request_types import Answer, Call
from meshnode.models.service import Models
from meshnode.programs.tasks.run_context import JobSizes
from meshnode.recovery import Reason

MODEL_HOST = re.compile(
    r"(?:aiplatform\.googleapis\.com|\.(?:openai|ai)\.azure\.com|(?:router|api-inference)\.huggingface\.co)$"
    r"|^(?:bedrock(?:-[\w-]+)?|runtime\.sagemaker)\.[\w-]+\.amazonaws\.com$"
    r"|^api\.(?:mistral|cohere|fireworks|perplexity|cerebras|voyageai|deepinfra|replicate|sambanova)\.(?:ai|com)$"
)
_PAID_ROUTE = re.compile(
    r"/(?:images/(?:generations|edits|variations)|audio/(?:speech|transcriptions|translations)|chat/completions"
    r"|v1/(?:messages/)?batches|fine_tuning/jobs)/?$"
)
_FREE_ROUTE = re.compile(
    r"(?i)(?:[/:]|%3A)(?:(?:count|compute|input)[-_]?tokens|(?:de)?tokenize|apply-template|moderations|cancel|token"
    r"|files|uploads(?:/[^/]+/\w+)?|traces(?:/ingest)?|conversations(?:/[^/]+/items)?|assistants"
    r"|threads(?:/[^/]+/messages)?|api/(?:show|pull|create|copy|blobs/.+))/?$"
)
_CLIENT_SERVICES = "https://api.anthropic.com/api/"  # Claude Code's settings and telemetry; the models are under /v1


class ServerChecks:
    """gateway: the value of `GATEWAY_VARIABLE`, which marks the job's processes. refuse: see `Listener`."""

    def __init__(
        self, models: Models, variables: JobVariables, gateway: str, refuse: Callable[[str], Awaitable[bool]]
    ) -> None:
        self.has_own_server = False
        self.first_size: JobSizes = lambda *_: asyncio.sleep(0)  # set by `SharedAttempt`
        self._gateway = gateway
        self.refuse = refuse
        self._bases: set[tuple[str, str]] = set()
        configured = (server.base for one in models.own.values() for server in one.settings.servers())
        given = variables.provider_variables if variables.shell is None else variables.shell.variables
        for base in filter(None, (*configured, *(one.base(given) for one in VENDORS.values()))):
            with suppress(ValueError):
                self.note_model_server(base)

    def note_model_server(self, url: str) -> None:
        """Remember the base URL, or the URL of a request, at which a model is served."""
        parts = urlsplit(url)
        self._bases.add((parts.netloc.rpartition("@")[2], base_path(parts.path)))

    async def is_own(self, url: str) -> bool:
        """Return whether a process of the job listens at a URL."""
        is_own = await is_own_server(url, self._gateway)
        self.has_own_server |= is_own
        return is_own

    async def may_send(self, url: str, model: str) -> bool:
        """Return whether a POST of no known API may go to its server. model: the one that its body names, if any."""
        parts = urlsplit(url)
        host, path = parts.netloc.rpartition("@")[2], parts.path
        if _FREE_ROUTE.search(path) or url.startswith(_CLIENT_SERVICES):
            return True
        is_model_server = (
            parts.hostname in VENDOR_HOSTS
            or MODEL_HOST.search(parts.hostname or "")
            or _PAID_ROUTE.search(path)
            or any(host == known and path.startswith(base) for known, base in self._bases)
            or (model and await asyncio.to_thread(find_listed, model, url) is not None)
        )
        if not is_model_server or await self.is_own(url):
            return True
        return not await self.refuse(
            f"a budget applies but the cost of POST {host}{path} is unknown, so it was not sent; "
            f"to allow it outside the budget, start it again with --reuse and --direct {host}{path}"
        )


async def is_own_server(url: str, gateway: str) -> bool:
    """Return whether a process with this value of `GATEWAY_VARIABLE`, or a descendant, listens at a URL."""
    parts = urlsplit(url)
    return is_this_host(parts.hostname or "") and await asyncio.to_thread(_listens, parts.port or 80, gateway)


async def is_vacant(url: str) -> bool:
    """Return whether a URL is on loopback, and nothing listens there."""
    parts = urlsplit(url)
    try:
        if is_loopback(parts.hostname or ""):
            (await asyncio.open_connection(parts.hostname, parts.port or parts.scheme))[1].close()
    except OSError:
        return True
    return False


def job_processes(gateway: str) -> list[psutil.Process]:
    """Return the processes with this value of `GATEWAY_VARIABLE`, and their descendants. Blocks."""
    found = []
    parents: set[int] = set()
    for process in psutil.Process().children(recursive=True):  # parents first
        with suppress(psutil.Error):
            if process.ppid() in parents or process.environ().get(GATEWAY_VARIABLE) == gateway:
                parents |= {process.pid, process.ppid()} - {os.getpid()}  # the supervisor adopts its daemons
                found.append(process)
    return found


def _listens(port: int, gateway: str) -> bool:
    for process in job_processes(gateway):
        with suppress(psutil.Error):
            if any(
                one.status == psutil.CONN_LISTEN and one.laddr.port == port for one in process.net_connections("tcp")
            ):
                return True
    return False


async def budget_refusal(models: Models, reason: str, call: Call) -> Answer:
    """Return an error response if a budget applies to a request's sender, and otherwise an empty one."""
    limited = await models.limits.rules(accounts_of(call), is_paid=True)
    has_budget = any(rules.money for _, rules in limited)
    return limit_error(reason, reason=Reason.UNMETERED_REQUEST) if has_budget else Answer(204, b"")
