"""One execution of a job's command."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.local_store import LocalStore


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """A job's identity and storage during one execution.

    number: counts from 1. secrets: the submitter's variables, by name.
    """

    run_id: str
    number: int
    seed: int
    secrets: Mapping[str, str] = field(repr=False)
    store: LocalStore
    writer: CopyWriter
    env: Mapping[str, str] = field(default_factory=dict)
    direct: Sequence[str] = ()
    dotenv_names: frozenset[str] = frozenset()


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
