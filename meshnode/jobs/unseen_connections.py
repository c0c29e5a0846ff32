"""Notices the servers that a command's processes reach without the hooks, and therefore past the gateway."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import time
from collections.abc import Collection
from contextlib import suppress
from urllib.parse import urlsplit

import psutil

from meshnode.jobs.replay.redirects import VENDOR_HOSTS
from meshnode.jobs.startup._meshnode_redirect import GATEWAY_VARIABLE, is_direct
from meshnode.jobs.workspace import STARTUP
from meshnode.models.http_client.client_settings import ClientSettings

MAX_NAMED = 5
RESOLVE_AGAIN_S = 30.0
RESOLVE_TIMEOUT_S = 2.0
_ISOLATING_OPTION = re.compile(r"-[bBdiOPqsuvx]*[EIS]")
_PACKAGE_TOOL = re.compile(r"uvx?|git(-.*)?|ssh|(micro)?mamba|pixi|apt.*|cargo")  # these call no models
_SHELL_TOOL = re.compile(r"(ba|da|z|fi)?sh|make|just|env|time(out)?|nice|xargs|tee|cat|sleep|uname|ldconfig")


class UnseenConnections:
    """Samples the connections of this process's descendants, so it misses a short one.

    own_ports: those of the gateway and the proxy. direct: the servers that `--direct` exempts.
    has_other_programs: a program without hooks has run that may call models.
    """

    def __init__(self, own_ports: Collection[int], direct: Collection[str]) -> None:
        self.has_other_programs = False
        self._own_ports = set(own_ports)
        self._found: dict[tuple[str, str, int], None] = {}  # the program, and the server's address and port
        self._routes: dict[tuple[str, int], str] = {}  # what leads to a vendor, described, by host and port
        for host in (one for one in VENDOR_HOSTS if not is_direct(f"https://{one}/", direct)):
            self._routes[host, 443] = host
            with suppress(ValueError):
                if (proxy := urlsplit(ClientSettings.of_environment(f"https://{host}").proxy or "")).hostname:
                    port = proxy.port or (443 if proxy.scheme == "https" else 80)
                    self._routes[proxy.hostname, port] = "your HTTPS proxy, perhaps for a model vendor"
        self._addresses: dict[tuple[str, int], str] = {}  # the same, by address and port
        self._resolve_at_s: dict[tuple[str, int], float] = {}

    def sample(self) -> None:
        """Note the present connections. Blocks."""
        processes = psutil.Process().children(recursive=True)
        if not (unhooked := [one for one in processes if _lacks_hooks(one)]):
            return
        for process in processes:
            with suppress(psutil.Error):
                if process in unhooked and not _SHELL_TOOL.fullmatch(os.path.basename(process.exe())):
                    self.has_other_programs = True
                for one in process.net_connections("tcp"):
                    if one.status == psutil.CONN_LISTEN:
                        self._own_ports.add(one.laddr.port)
                    elif one.raddr and process in unhooked and one.laddr.port not in self._own_ports:
                        name = process.name().replace("MainThread", "node")  # Node 24 names itself after its thread
                        self._found[name, one.raddr[0].removeprefix("::ffff:"), one.raddr[1]] = None

    async def to_vendor(self) -> str:
        """Describe a connection that leads to a vendor, or return an empty string."""
        found = self._to_other_servers()
        ports, now_s = {port for _, _, port in found}, time.monotonic()
        due = [one for one in self._routes if one[1] in ports and self._resolve_at_s.get(one, now_s) <= now_s]
        self._resolve_at_s |= dict.fromkeys(due, now_s + RESOLVE_AGAIN_S)
        await asyncio.gather(*(self._resolve(*one) for one in due))
        known = ((name, self._addresses.get((address, port))) for name, address, port in found)
        return next((f"{name} connected to {route}" for name, route in known if route), "")

    async def _resolve(self, host: str, port: int) -> None:
        with suppress(OSError, ValueError):
            lookup = asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
            for *_, address in await asyncio.wait_for(lookup, RESOLVE_TIMEOUT_S):
                key, route = (str(address[0]), port), self._routes[host, port]
                self._addresses[key] = route if self._addresses.get(key, route) == route else "a model vendor"

    def describe(self) -> str:
        """Return a warning, or an empty string."""
        found = [f"{name} to {host}:{port}" for name, host, port in self._to_other_servers()]
        named = ", ".join(found[:MAX_NAMED]) + (", …" if len(found) > MAX_NAMED else "")
        return named and f"any model requests on these connections were neither budgeted nor recorded: {named}"

    def _to_other_servers(self) -> list[tuple[str, str, int]]:
        return [one for one in list(self._found) if one[2] not in self._own_ports]


def _lacks_hooks(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        program = os.path.basename(process.exe())
        if not program.startswith(("python", "Python", "pypy")):
            return not _PACKAGE_TOOL.fullmatch(program)
        variables, options = process.environ(), process.cmdline()[1:3]
        has_path = str(STARTUP) in variables.get("PYTHONPATH", "") and GATEWAY_VARIABLE in variables
        return not has_path or any(map(_ISOLATING_OPTION.match, options))
    return False
