"""Notices the servers that a command's processes reach without the hooks, and therefore past the gateway."""

from __future__ import annotations

import os
import re
from contextlib import suppress

import psutil

from meshnode.jobs.startup._meshnode_redirect import GATEWAY_VARIABLE
from meshnode.jobs.workspace import STARTUP

MAX_NAMED = 5
_ISOLATING_OPTION = re.compile(r"-[bBdiOPqsuvx]*[EIS]")
_PACKAGE_TOOL = re.compile(r"uvx?|git(-.*)?|ssh|(micro)?mamba|pixi|apt.*|cargo")  # these call no models


class UnseenConnections:
    """Samples the connections of this process's descendants, so it misses a short one. gateway_port: is seen."""

    def __init__(self, gateway_port: int) -> None:
        self._own_ports = {gateway_port}
        self._found: dict[tuple[str, str, int], None] = {}  # the program, and the server's address and port

    def sample(self) -> None:
        """Note the present connections. Blocks."""
        processes = psutil.Process().children(recursive=True)
        if not (unhooked := [one for one in processes if _lacks_hooks(one)]):
            return
        for process in processes:
            with suppress(psutil.Error):
                for one in process.net_connections("tcp"):
                    if one.status == psutil.CONN_LISTEN:
                        self._own_ports.add(one.laddr.port)
                    elif one.raddr and process in unhooked and one.laddr.port not in self._own_ports:
                        self._found[process.name(), *one.raddr[:2]] = None

    def describe(self) -> str:
        """Return a warning, or an empty string."""
        found = [f"{name} to {host}:{port}" for name, host, port in self._found if port not in self._own_ports]
        named = ", ".join(found[:MAX_NAMED]) + (", …" if len(found) > MAX_NAMED else "")
        return named and f"any model requests on these connections were neither budgeted nor recorded: {named}"


def _lacks_hooks(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        program = os.path.basename(process.exe())
        if not program.startswith(("python", "Python", "pypy")):
            return not _PACKAGE_TOOL.fullmatch(program)
        variables, options = process.environ(), process.cmdline()[1:3]
        has_path = str(STARTUP) in variables.get("PYTHONPATH", "") and GATEWAY_VARIABLE in variables
        return not has_path or any(map(_ISOLATING_OPTION.match, options))
    return False
