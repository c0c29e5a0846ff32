"""Notices the servers that a command's processes reach without the hooks, and therefore past the gateway."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlsplit

import psutil

from meshnode.core.config.vendors import VENDORS
from meshnode.jobs.replay.notes import Notes
from meshnode.jobs.replay.redirects import VENDOR_HOSTS
from meshnode.jobs.startup._meshnode_redirect import GATEWAY_VARIABLE, is_direct, is_loopback
from meshnode.jobs.workspace import STARTUP
from meshnode.models.http_client.client_settings import ClientSettings

REPORT_DELAY_S = 0.1  # the time that the hooks get to report a sampled connection
MIN_INTERVAL_S = 0.2
MAX_INTERVAL_S = 5.0
MAX_NAMED = 5
RESOLVE_AGAIN_S = 30.0
RESOLVE_TIMEOUT_S = 2.0
_ISOLATING_OPTION = re.compile(r"-[bBdiOPqsuvx]*[EIS]")
_PACKAGE_TOOL = re.compile(r"uvx?|git(-.*)?|ssh|(micro)?mamba|pixi|apt.*|cargo")  # these call no models
_SHELL_TOOL = re.compile(r"(ba|da|z|fi)?sh|make|just|env|time(out)?|nice|xargs|tee|cat|sleep|uname|ldconfig")


class Bypass(NamedTuple):
    """A connection that leads to a model server. is_to_vendor: `--proxy` would see it."""

    warning: str
    is_to_vendor: bool


class _Route(NamedTuple):
    description: str
    is_to_vendor: bool = True


class _Connection(NamedTuple):
    """is_suspect: its process may call models without the hooks, so it matters even if its server is unknown."""

    program: str
    server: tuple[str, int]
    is_suspect: bool


class UnseenConnections:
    """Finds the connections that no hooked client has opened.

    Python reports its own. Those of compiled code are sampled, so a short one can be missed.
    processes: returns those of the command; may block. own_ports: those of the gateway and the proxy.
    direct: the servers that `--direct` exempts. variables: the user's own, which may have base URLs.
    """

    def __init__(
        self,
        processes: Callable[[], Iterable[psutil.Process]],
        notes: Notes,
        own_ports: Collection[int],
        direct: Collection[str],
        variables: Mapping[str, str],
    ) -> None:
        self._processes = processes
        self._notes = notes
        self._own_ports = set(own_ports)
        self._has_other_programs = False
        self._interval_s = MIN_INTERVAL_S
        self._sampled: dict[int, _Connection] = {}  # by local port; the hooks may be about to report them
        self._found: set[_Connection] = set()
        self._routes = _routes_to_models(direct, variables)
        self._addresses = dict(self._routes)  # the same, also by address and port
        self._resolve_at_s: dict[tuple[str, int], float] = {}

    @property
    def has_other_clients(self) -> bool:
        """Whether a program or library without hooks has run that may call models."""
        return self._has_other_programs or bool(self._notes.baml_processes)

    @property
    def is_all_local(self) -> bool:
        """Whether such clients have connected to servers, and only on this machine."""
        return {is_loopback(one.server[0]) for one in self._relevant()} == {True}

    async def sample(self) -> None:
        """Wait for long enough that sampling takes about 1 % of a core, and note the present connections."""
        await asyncio.sleep(self._interval_s - REPORT_DELAY_S)
        self._sampled = await asyncio.to_thread(self._present_connections)
        await asyncio.sleep(REPORT_DELAY_S)

    async def find_bypass(self) -> Bypass | None:
        """Return a connection so far that leads to a model server. Call it after each sample, and at the end."""
        self._notes.update()
        self._found |= {one for port, one in self._sampled.items() if port not in self._notes.hooked_ports}
        self._found |= {_Connection("python", server, False) for server in self._notes.other_servers}
        self._notes.other_servers.clear()
        ports = {one.server[1] for one in self._found} - self._own_ports
        now_s = time.monotonic()
        due = [one for one in self._routes if one[1] in ports and self._resolve_at_s.get(one, now_s) <= now_s]
        await asyncio.gather(*(self._resolve(*one) for one in due))
        self._resolve_at_s |= dict.fromkeys(due, now_s + RESOLVE_AGAIN_S)
        for one in self._relevant():
            route = self._addresses.get(one.server)
            if route is not None:
                effect = "where its requests have no budget and are not recorded"
                return Bypass(f"{one.program} connected to {route.description}, {effect}", route.is_to_vendor)
        return None

    def describe(self) -> str:
        """Return a warning, or an empty string."""
        found = list(dict.fromkeys(f"{name} to {host}:{port}" for name, (host, port), _ in self._relevant()))
        named = ", ".join(found[:MAX_NAMED]) + (", …" if len(found) > MAX_NAMED else "")
        return named and f"any model requests on these connections were neither budgeted nor recorded: {named}"

    def _relevant(self) -> list[_Connection]:
        to_others = (one for one in self._found if one.server[1] not in self._own_ports)
        return sorted(one for one in to_others if one.is_suspect or one.server in self._addresses)

    def _present_connections(self) -> dict[int, _Connection]:
        began_s = time.thread_time()
        found: dict[int, _Connection] = {}
        for process in self._processes():
            with suppress(psutil.Error):
                found |= self._connections_of(process)
        self._interval_s = min(MAX_INTERVAL_S, max(MIN_INTERVAL_S, 100 * (time.thread_time() - began_s)))
        return {port: one for port, one in found.items() if port not in self._own_ports}

    def _connections_of(self, process: psutil.Process) -> dict[int, _Connection]:
        program = os.path.basename(process.exe())
        sockets = process.net_connections("tcp")
        self._own_ports |= {one.laddr.port for one in sockets if one.status == psutil.CONN_LISTEN}
        if not program or _PACKAGE_TOOL.fullmatch(program):
            return {}
        is_suspect = _lacks_hooks(process, program) or process.pid in self._notes.baml_processes
        if is_suspect and not _SHELL_TOOL.fullmatch(program):
            self._has_other_programs = True
        name = process.name().replace("MainThread", "node")  # Node 24 names itself after its thread
        return {
            one.laddr.port: _Connection(name, (one.raddr[0].removeprefix("::ffff:"), one.raddr[1]), is_suspect)
            for one in sockets
            if one.raddr and one.status != psutil.CONN_SYN_SENT  # the hooks report only once it has connected
        }

    async def _resolve(self, host: str, port: int) -> None:
        route = self._routes[host, port]
        with suppress(OSError, ValueError):
            lookup = asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
            for *_, address in await asyncio.wait_for(lookup, RESOLVE_TIMEOUT_S):
                server = (str(address[0]), port)
                if self._addresses.setdefault(server, route) != route:
                    self._addresses[server] = route._replace(description="a model vendor")


def _routes_to_models(direct: Collection[str], variables: Mapping[str, str]) -> dict[tuple[str, int], _Route]:
    """Return the servers that lead to a model, by host and port."""
    routes = {}
    for base in filter(None, (vendor.base(variables) for vendor in VENDORS.values())):
        with suppress(ValueError):
            if not is_direct(f"{base}/", direct):
                host, port = _server_of(base)
                routes[host, port] = _Route(f"the model server at {host}:{port}", is_to_vendor=False)
    for host in (one for one in VENDOR_HOSTS if not is_direct(f"https://{one}/", direct)):
        routes[host, 443] = _Route(host)
        with suppress(ValueError):
            proxy = ClientSettings.of_environment(f"https://{host}").proxy
            routes[_server_of(proxy or "")] = _Route("your HTTPS proxy, perhaps for a model vendor")
    return routes


def _server_of(url: str) -> tuple[str, int]:
    """Raises ValueError."""
    parts = urlsplit(url)
    if not parts.hostname:
        raise ValueError("no host")
    return parts.hostname, parts.port or (443 if parts.scheme == "https" else 80)


def _lacks_hooks(process: psutil.Process, program: str) -> bool:
    if not program.startswith(("python", "Python", "pypy")):
        return True
    variables = process.environ()
    if not variables:  # it is exiting, or was started without any
        return bool(process.cmdline())
    has_path = str(STARTUP) in variables.get("PYTHONPATH", "") and GATEWAY_VARIABLE in variables
    return not has_path or any(map(_ISOLATING_OPTION.match, process.cmdline()[1:3]))
