"""One execution of a job's command, and the interface of the model gateway that serves it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias

import msgspec

from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.local_store import LocalStore
from meshnode.errors import MeshError


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """A job's identity and storage during one execution.

    number: counts from 1. user: who pays for its requests. secrets: the submitter's variables, by name.
    """

    run_id: str
    number: int
    user: str
    seed: int
    secrets: Mapping[str, str] = field(repr=False)
    store: LocalStore
    writer: CopyWriter


class ReplayReport(msgspec.Struct):
    """How much of the earlier work an attempt reused.

    recorded: responses stored before it began. replayed: those that it asked for again. requested: new responses.
    has_diverged: it sent other requests than the earlier attempts did. failed: requests that ended in an error.
    """

    recorded: int = 0
    replayed: int = 0
    requested: int = 0
    has_diverged: bool = False
    failed: int = 0


class AttemptGateway(Protocol):
    """Records and replays the model responses of one attempt."""

    @property
    def environment(self) -> Mapping[str, str]:
        """The base URLs and API keys that direct model clients here. They replace secrets of the same name."""
        ...

    @property
    def report(self) -> ReplayReport:
        """The counts so far."""
        ...

    @property
    def waiting(self) -> str | None:
        """Why requests are being held, if they are."""
        ...

    async def interrupted(self) -> MeshError:
        """Wait until the script must be stopped. BudgetUsedUp pauses the job; StorageError or Unreachable queues it."""
        ...

    async def remote_budget_error(self) -> MeshError | None:
        """Return a budget error that the script's remote programs, which bypass this gateway, got in this attempt."""
        ...


#: On exit, the attempt's key is revoked, and requests in flight finish and are recorded.
OpenGateway: TypeAlias = Callable[[Attempt], AbstractAsyncContextManager[AttemptGateway]]
