"""The only attempt of `meshnode exec`: a job without files, packages or a log, whose command runs where it is."""

from __future__ import annotations

import asyncio
import os
import re
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from meshnode.core.actor import JOB_VARIABLE
from meshnode.core.text.redaction import hide_in_text, secrets_in_arguments
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.messages import LiveProgress
from meshnode.errors import StorageError
from meshnode.jobs.attempt import UserShell
from meshnode.jobs.execution import Execution, Site
from meshnode.jobs.local_command import LocalCommand
from meshnode.jobs.process import GRACE_S
from meshnode.jobs.replay.attempt_gateway import AttemptGateway, open_attempt_gateway
from meshnode.jobs.replay.server_checks import MODEL_HOST
from meshnode.jobs.startup._meshnode_evaluations import FILE as EVALUATIONS_VARIABLE
from meshnode.jobs.startup._meshnode_redirect import is_direct
from meshnode.jobs.unseen_connections import UnseenConnections
from meshnode.jobs.workspace import FOLDER_VARIABLE, SEED_VARIABLE, STARTUP
from meshnode.models.limits.price_list import find_listed
from meshnode.shipping.dotenv_files import defined_names, is_dotenv

if TYPE_CHECKING:  # a node should not load its certificate library
    from meshnode.jobs.proxy.server import VendorProxy

WATCH_S = 0.2
REPEAT_DELAY_S = 60.0  # between two notices that the budget delays requests
SLOW_STOP_S = 2.0  # an interactive shell, for one, ignores SIGTERM
MAX_TITLE_WORDS = 5
_PLAIN_WORD = re.compile(r"-m|[\w./][\w./+-]{0,79}")
_OWN_URL = "(for a URL in its settings, see docs/exec.md#a-url-in-the-settings)"
_TRY_PROXY = f"a compiled library needs --proxy; a program that is not Python needs that or a base URL {_OWN_URL}"
_USE_GATEWAY = f"export your server's URL as OPENAI_BASE_URL, and give the client the gateway's URL {_OWN_URL}"
_SET_BAML_URL = "BAML has its own HTTP client, so set its base_url to the gateway's; see docs/exec.md#baml"
_LOCAL_URL = re.compile(r"(?:localhost|127\.0\.0\.1|\[::1\]):\d")
_IGNORES_PROXY = (
    "if a program ignores HTTPS_PROXY, upgrade it (Node 20), run it with sh -c 'http_proxy=$HTTPS_PROXY …' (Ruby), or "
    f"use --no-proxy and export its base URL, as in OPENAI_BASE_URL=https://api.openai.com/v1 {_OWN_URL}"
)


def title_of(words: Sequence[str]) -> list[str]:
    """Return the words that name a command. Its options and values are not stored, because any may be a key."""
    named = [words[0], *takewhile(_PLAIN_WORD.fullmatch, words[1:MAX_TITLE_WORDS])]
    ends = (at for at, word in enumerate(named) if at and (os.path.isfile(word) or named[at - 1] == "-m"))
    named = named[: next(ends, 2) + 1]
    shown = [hide_in_text(word.encode(errors="replace").decode()) for word in named]
    return [*shown, "..."] if len(named) < len(words) else shown


@dataclass(frozen=True)
class Invocation:
    """One use of `meshnode exec`.

    notify: shows a message to the user. line_with_proxy: the same command line with `--proxy`, which is never stored.
    """

    command: LocalCommand
    notify: Callable[[str], None]
    has_budget: bool
    proxy: VendorProxy | None
    line_with_proxy: str


class InPlaceExecution(Execution):
    """Runs the command, and tells its user what delays its requests or escapes its budget."""

    def __init__(self, invocation: Invocation, site: Site, run_id: str, writer: CopyWriter) -> None:
        super().__init__(site, run_id, writer, LiveProgress())
        self._command, self._notify, self._proxy = invocation.command, invocation.notify, invocation.proxy
        self._is_budgeted = invocation.has_budget
        self._line_with_proxy = invocation.line_with_proxy

    async def _work(self) -> None:
        dotenv_names = await asyncio.to_thread(_dotenv_names, self._command.words)
        shell = UserShell(self._command.variables, dotenv_names, self._notify, self._proxy)
        async with AsyncExitStack() as stack:
            closing = stack.enter_context(ExitStack())  # outlasts the gateway
            try:
                private = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="meshnode-exec-")))
                self._evaluations.create(private / "evaluations.jsonl")
            except OSError as error:
                raise StorageError(f"cannot create a temporary folder: {error.strerror}; check TMPDIR") from None
            secrets = secrets_in_arguments(self._command.words)
            attempt = replace(await self._attempt({}), argument_secrets=secrets, notes=private / "replay", shell=shell)
            gateway = self._gateway = await stack.enter_async_context(
                open_attempt_gateway(self._site.models, self._site.mesh, attempt)
            )
            variables = self._variables(gateway) | {EVALUATIONS_VARIABLE: str(private / "evaluations.jsonl")}
            ports = [int(gateway.server.address.rpartition(":")[2])]
            if self._proxy is not None:
                self._proxy.client_remedy = self._client_remedy
                variables |= await stack.enter_async_context(self._proxy.serve(ports[0], private, shell.variables))
                ports.append(self._proxy.port)
            processes = partial(psutil.Process().children, recursive=True)
            unseen = UnseenConnections(processes, gateway.notes, ports, attempt.direct, shell.variables)
            stack.push_async_callback(self._report_connections, unseen)
            stack.callback(asyncio.create_task(self._watch_connections(unseen)).cancel)
            stack.callback(asyncio.create_task(self._report_delays(gateway)).cancel)
            stack.callback(asyncio.create_task(self._explain_slow_stop(gateway)).cancel)
            # Load the price list while the command starts, or else its first requests would wait for that.
            stack.callback(asyncio.create_task(asyncio.to_thread(find_listed, "gpt-4o")).cancel)
            run = partial(self._command.run, variables, gateway.withdraw_waiting)
            try:
                ending = await self._run_watched(attempt, gateway, run)
            finally:
                if gateway.has_requests:
                    closing.enter_context(self._command.until_interrupted(gateway.give_up))
                    self._notify("recording the responses that are still on their way; Ctrl-C gives them up")
        is_seen = gateway.has_sent or gateway.report.replayed or gateway.counts.failed
        is_all_python = gateway.notes.has_reports and not unseen.has_other_clients  # which cannot go unseen
        is_explained = self._command.is_interrupted or ending.code in (126, 127)
        if self._proxy is not None and not (is_seen or is_explained):
            self._proxy.check_trust()
            is_explained = self._proxy.was_refused or self._proxy.is_trusted  # the command does not ignore the proxy
        is_explained |= bool(self._spec.direct)
        if not (is_seen or is_all_python or is_explained):
            is_local = unseen.is_all_local or any(map(_LOCAL_URL.search, self._command.words))
            problem = "no model request was seen, so any that the command sent had no budget"
            self._warn_with_remedy(problem, may_be_vendor=not is_local)
        await self._conclude(ending, gateway)

    async def _warn_of_unseen_requests(self) -> None:
        """Leave that to `_work`, which knows the programs that have run."""

    def _is_interrupted(self) -> bool:
        return self._command.is_interrupted

    async def _report_connections(self, unseen: UnseenConnections) -> None:
        await self._warn_of_bypass(unseen)
        self._warn(unseen.describe(), is_outcome=True)

    async def _warn_of_bypass(self, unseen: UnseenConnections) -> None:
        bypass = await unseen.find_bypass()
        if bypass is not None:
            self._command.has_bypassed_gateway = True
            self._warn_with_remedy(bypass.warning, may_be_vendor=bypass.is_to_vendor)
        if not self._proxy:
            return
        for host in self._proxy.tunneled:
            if MODEL_HOST.search(host) and not is_direct(f"https://{host}/", self._spec.direct):
                self._warn_once(
                    f"--proxy does not open {host}, so requests to it from a program that is not Python have no "
                    "budget; export its URL as OPENAI_BASE_URL if the program reads that"
                )

    def _client_remedy(self) -> str | None:
        """Return the advice for BAML, which cannot trust the proxy's certificate, if the command has loaded it."""
        if self._gateway is None:
            return None
        self._gateway.notes.update()
        return _SET_BAML_URL if self._gateway.notes.baml_processes else None

    def _warn_with_remedy(self, problem: str, *, may_be_vendor: bool) -> None:
        remedy = self._client_remedy()
        if remedy is not None:
            self._warn_once(f"{problem}; {remedy}")
        elif not may_be_vendor:  # the proxy opens only the vendors' connections
            self._warn_once(f"{problem}; {_USE_GATEWAY}")
        elif self._proxy is not None:
            self._warn_once(f"{problem}; {_IGNORES_PROXY}")
        else:
            self._warn_once(f"{problem}; {_TRY_PROXY}", f"use --proxy as in:\n{self._line_with_proxy}")

    def _warn_once(self, warning: str, hint: str = "") -> None:
        if self._is_budgeted and not self._has_warned_of_bypass:
            self._has_warned_of_bypass = True
            self._warn(warning)
            if hint:
                self._notify(hint)

    def _variables(self, gateway: AttemptGateway) -> dict[str, str]:
        own, seed = self._command.variables, str(self._spec.seed)
        return {
            "PYTHONHASHSEED": seed,
            **own,
            **self._site.mesh_variables(),
            SEED_VARIABLE: seed,
            JOB_VARIABLE: self._run_id,
            FOLDER_VARIABLE: os.getcwd(),
            "PYTHONPATH": os.pathsep.join(filter(None, (str(STARTUP), own.get("PYTHONPATH")))),
            **gateway.environment,
        }

    async def _explain_slow_stop(self, gateway: AttemptGateway) -> None:
        error = await gateway.interrupted()
        await asyncio.sleep(SLOW_STOP_S)
        self._notify(f"stopping the command, within {GRACE_S:g} s: {error}")

    async def _report_delays(self, gateway: AttemptGateway) -> None:
        reason = None
        quiet_until_s = 0.0
        while True:
            await asyncio.sleep(WATCH_S)
            if (waiting := gateway.waiting) and not reason:
                self._notify(waiting)
            reason = waiting
            if gateway.delay and time.monotonic() >= quiet_until_s:
                self._notify(gateway.delay)
                quiet_until_s = time.monotonic() + REPEAT_DELAY_S


def _dotenv_names(words: Sequence[str]) -> frozenset[str]:
    """Return the variables of the `.env` files that the command may load: above it, beside it, or named by it."""
    named = [Path(path) for word in words if os.path.isfile(path := word.rpartition("=")[2])]
    starts = [Path.cwd(), *(one.absolute().parent for one in named)]
    folders = {folder for start in starts for folder in (start, *start.parents)}
    files = [*(file for folder in folders for file in folder.glob(".env*")), *named]
    return defined_names(one for one in files if is_dotenv(one.name) and os.access(one, os.R_OK) and one.is_file())
