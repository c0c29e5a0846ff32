"""One execution of a job's command."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.local_store import LocalStore


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """A job's identity and storage during one execution.

    number: counts from 1. secrets: the submitter's variables, by name. folders: those whose paths differ between
    attempts, by name. notes: a private folder for the gateway to create. exact_replay: see `JobOptions`.
    """

    run_id: str
    number: int
    seed: int
    secrets: Mapping[str, str] = field(repr=False)
    store: LocalStore
    writer: CopyWriter
    env: Mapping[str, str] = field(default_factory=dict)
    direct: Sequence[str] = ()
    has_kept_files: bool = False  # it resumes from them, and so need not repeat the earlier requests
    dotenv_names: frozenset[str] = frozenset()
    folders: Mapping[str, Path] = field(default_factory=dict)
    notes: Path | None = None
    exact_replay: bool = False


class ReplayReport(msgspec.Struct):
    """How much of the earlier work an attempt reused.

    recorded: responses stored before it began. replayed: those that it asked for again. requested: new responses.
    has_diverged: it sent other requests than the earlier attempts did. failed: requests that ended in an error.
    masked: replayed responses whose request had another time, random code or job folder. difference: if it has
    diverged, a heading and a diff of its first new request against the nearest recorded one.
    """

    recorded: int = 0
    replayed: int = 0
    requested: int = 0
    has_diverged: bool = False
    failed: int = 0
    masked: int = 0
    difference: str = ""
