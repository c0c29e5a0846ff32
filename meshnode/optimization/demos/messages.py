"""The requests that start, join and list demo selection rounds."""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from meshnode.mesh import ChannelName, Request
from meshnode.optimization.demos.progress import RoundProgress
from meshnode.optimization.demos.result import TriedSize
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.programs.tasks.result import TaskError


class Invited(msgspec.Struct, array_like=True, frozen=True):
    """The response to an `Invite`: the node's 32-byte Ed25519 public key.

    The node id is the key's hash, which prevents impersonation.
    """

    public_key: bytes


class Invite(Request[Invited], array_like=True, frozen=True):
    """An invitation to validate a round for a program."""

    command: ClassVar[str] = "mesh.demos.invite"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = Invited

    program: str


class Begin(Request[bool], array_like=True, frozen=True):
    """A request to join a round that is, or soon will be, in the log. Acknowledged immediately."""

    command: ClassVar[str] = "mesh.demos.begin"
    reply: ClassVar[Any] = bool

    task: RoundSpec


class ValidatorStatus(msgspec.Struct, frozen=True):
    """A validator's report to the coordinator.

    runs: its finished program runs. waiting: why they are slow. error: why it has left the round.
    run_s: the time of one of its runs; 0 if unknown. sizes: those that its search has tried, once that has ended.
    warnings: those of its program runs.
    """

    progress: RoundProgress | None = None
    runs: int = 0
    waiting: str = ""
    is_cut_short: bool = False
    error: TaskError | None = None
    run_s: float = 0.0
    sizes: tuple[TriedSize, ...] = ()
    warnings: tuple[str, ...] = ()


class KeepRound(Request[ValidatorStatus], array_like=True, frozen=True):
    """The coordinator's heartbeat. absent: the validators that are not worth waiting for. run_s: that of each."""

    command: ClassVar[str] = "mesh.demos.keep"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = ValidatorStatus

    round_id: str
    absent: tuple[str, ...] = ()
    run_s: dict[str, float] = msgspec.field(default_factory=dict)


class EndRound(Request[bool], array_like=True, frozen=True):
    """The coordinator's request to leave an undecided round, and to cancel its runs."""

    command: ClassVar[str] = "mesh.demos.end"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = bool

    round_id: str


class CancelSelection(Request[bool], array_like=True, frozen=True):
    """A request to stop an attached selection. The response is whether this member was coordinating it."""

    command: ClassVar[str] = "mesh.demos.cancel"
    reply: ClassVar[Any] = bool

    run: str


class GetRecentRounds(Request[list[RoundProgress]], array_like=True, frozen=True):
    """A request for the latest progress of a node's recent rounds."""

    command: ClassVar[str] = "mesh.demos.recent"
    reply: ClassVar[Any] = list[RoundProgress]
