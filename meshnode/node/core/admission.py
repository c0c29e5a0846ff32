"""Admission control: the requests that a node accepts in each phase of its lifecycle.

A restarted node binds its old ports, so peers send it requests long before it can handle them. A draining node keeps
receiving work until gossip has reached every peer. Both reject such requests, unprocessed, with a retryable error.
"""

from __future__ import annotations

from meshnode.errors import Closed, Unreachable

INTERNAL_PREFIX = "mesh."
RETRY_AFTER_S = 0.5

MEMBERSHIP_PREFIX = "mesh.membership."
TASK = "mesh.task"
TOOL = "mesh.tool"
_ROLE = "mesh.ecosystem.run"
_WORK = frozenset(
    {
        TOOL,
        _ROLE,
        TASK,
        "mesh.models.ask",
        "mesh.ecosystem.restart",
        "mesh.reload",
        "mesh.app.take",
        "mesh.app.back",
    }
)


def is_work(command: str) -> bool:
    """Whether a command runs user code or a model, unlike control traffic such as gossip, Raft and status."""
    return command in _WORK or not command.startswith(INTERNAL_PREFIX)


class Admission:
    """One check per phase, for `Dispatch.admit`. Each raises for a request that the phase rejects."""

    def __init__(self, node_id: str, name: str) -> None:
        self._node_id = node_id
        self._name = name

    def assembling(self, command: str, _peer: str) -> None:
        """Accept only membership traffic: the other services are missing or not started."""
        if not command.startswith(MEMBERSHIP_PREFIX):
            raise self._starting()

    def joining(self, command: str, _peer: str) -> None:
        """Accept only control traffic: work would not see the shared state yet."""
        if is_work(command):
            raise self._starting()

    def draining(self, command: str, peer: str) -> None:
        """Reject new work, except the tool and role calls that running tasks depend on."""
        if command != TOOL and (command, peer) != (_ROLE, self._node_id):
            self.stopping(command, peer)

    def stopping(self, command: str, _peer: str) -> None:
        """Reject all work."""
        if is_work(command):
            raise Closed(f"{self._name} is leaving the mesh; retry on another node", retry_after_s=RETRY_AFTER_S)

    def _starting(self) -> Unreachable:
        return Unreachable(f"{self._name} is starting; retry shortly, or on another node", retry_after_s=RETRY_AFTER_S)
