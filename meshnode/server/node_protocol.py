"""The interface that the HTTP server requires of a node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Literal, Protocol

from meshnode.core.tracing import SpanRecorder
from meshnode.detached.api import DetachedRuns
from meshnode.jobs.api import Jobs
from meshnode.mesh import Member, Mesh
from meshnode.state.variables import Variables

if TYPE_CHECKING:
    from meshnode.core.config.node import Config
    from meshnode.gateway.api_key import SharedKey
    from meshnode.models.service import Models
    from meshnode.optimization.demos import Demos
    from meshnode.optimization.promotion import Programs


class Events(Protocol):
    """Gossip events and queries."""

    def send(self, name: str, payload: Any = None) -> None:
        """Broadcast an event to every node."""
        ...

    def query(self, name: str, payload: Any = None, *, timeout_s: float = 5.0) -> Awaitable[dict[str, Any]]:
        """Query every node and return the responses by node id."""
        ...


class Ecosystems(Protocol):
    """Status and control of ecosystem roles."""

    def describe(self) -> list[dict[str, Any]]:
        """Return the status of this node's roles."""
        ...

    def status(self) -> Awaitable[list[dict[str, Any]]]:
        """Return the status of the roles on all live nodes."""
        ...

    def restart(self, path: str, *, node: str | None = None) -> Awaitable[dict[str, list[str]]]:
        """Restart the matching roles and return their names by node."""
        ...


class ServedNode(Protocol):
    """The node interface that the HTTP server uses. `meshnode.Node` implements it; tests use a fake."""

    @property
    def serving(self) -> bool:
        """Whether the node accepts work; False while it joins or drains."""
        ...

    @property
    def phase(self) -> Literal["joining", "serving", "leaving"]:
        """The lifecycle phase. The rest of the node is unusable while it is joining."""
        ...

    @property
    def failure(self) -> Exception | None:
        """The fatal error that is stopping the node, if any."""
        ...

    @property
    def ready(self) -> Mapping[str, Any]:
        """The contents of `--ready-file`: name, node_id, mesh_id, pid, gossip, http, channels."""
        ...

    @property
    def config(self) -> Config:
        """The node's configuration."""
        ...

    @property
    def shared_key(self) -> SharedKey | None:
        """The gateway's shared key, or None if the node serves no HTTP."""
        ...

    @property
    def mesh(self) -> Mesh:
        """The interface for requests to other nodes."""
        ...

    @property
    def variables(self) -> Variables:
        """The mesh's shared variables."""
        ...

    @property
    def models(self) -> Models:
        """The mesh's models."""
        ...

    @property
    def demos(self) -> Demos:
        """The node's demo selections."""
        ...

    @property
    def detached(self) -> DetachedRuns:
        """The mesh's detached runs."""
        ...

    @property
    def jobs(self) -> Jobs:
        """The mesh's jobs."""
        ...

    @property
    def programs(self) -> Programs:
        """The mesh's programs and their promoted states."""
        ...

    @property
    def ecosystems(self) -> Ecosystems:
        """The mesh's ecosystems."""
        ...

    @property
    def events(self) -> Events:
        """Events and queries over the mesh."""
        ...

    def members(self) -> list[Member]:
        """All known members, this node included."""
        ...

    def round_trips(self) -> Mapping[str, float]:
        """Return the round-trip time in seconds to each probed member, by node id."""
        ...

    def status(self) -> dict[str, Any]:
        """The public `status` document."""
        ...

    @property
    def spans(self) -> SpanRecorder | None:
        """Recent trace spans, or None if tracing is off."""
        ...

    def progress(self) -> list[dict[str, Any]]:
        """Return the progress of running and recent evaluations."""
        ...

    def security(self) -> dict[str, Any]:
        """Return the security status, with key ids but never keys."""
        ...

    def reload_keys(self) -> dict[str, Any]:
        """Read the mesh key file again."""
        ...

    def revoke(self, statement: bytes) -> dict[str, Any]:
        """Broadcast a revocation signed by the certificate authority."""
        ...

    def health(self) -> dict[str, Any]:
        """Return each component's health by name, as `{"status": "ok" | "degraded" | …, …}`."""
        ...

    def tools(self) -> list[dict[str, Any]]:
        """Return each tool's name, description and JSON Schema parameters."""
        ...

    async def call(
        self,
        peer: str,
        method: str,
        args: Any,
        *,
        timeout_s: float | None = None,
        channel: Literal["inference", "coordination"] = "inference",
    ) -> Any:
        """Call a peer's handler. A `timeout_s` of None uses the node's default."""
        ...

    @property
    def evaluate(self) -> Callable[..., Awaitable[Any]]:
        """Evaluate a program; the result's `to_json()` is what `eval --json` prints."""
        ...

    async def retire(self, *, force: bool = False) -> dict[str, Any]:
        """Give up the node's vote, and return the failure tolerance that remains."""
        ...

    async def drain(self) -> None:
        """Finish running work and announce departure. The node's owner then stops it."""
        ...
