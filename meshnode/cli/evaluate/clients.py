"""Chooses the implementation of `ProgramClient` for a command."""

from __future__ import annotations

from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.evaluate.execution import HttpProgramClient, ProgramClient


def program_client(node: MeshConnection, *, detach: bool = False) -> ProgramClient:
    """Return the client for a command's flags. Raises MeshError, or BadParameter if they conflict."""
    if not node.is_in_process:
        return HttpProgramClient(node)
    from meshnode.cli.evaluate.in_process import InProcessProgramClient

    return InProcessProgramClient.for_detached_runs(node) if detach else InProcessProgramClient.for_flags(node)
