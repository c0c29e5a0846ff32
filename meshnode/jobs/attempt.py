"""One execution of a job's command."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.local_store import LocalStore
from meshnode.jobs.receipt import Receipt
from meshnode.jobs.terms import JobTerms

if TYPE_CHECKING:
    from meshnode.jobs.proxy.server import VendorProxy


@dataclass(frozen=True)
class UserShell:
    """The variables of a command that runs in place, and the names that its `.env` files may add.

    notify: shows a line to its user. proxy: that of `--proxy`.
    """

    variables: Mapping[str, str] = field(repr=False)
    dotenv_names: frozenset[str]
    notify: Callable[[str], None]
    proxy: VendorProxy | None = None


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """A job's identity and storage during one execution.

    number: counts from 1. secrets: the submitter's variables, by name. folders: those whose paths differ between
    attempts, by name. notes: a private folder for the gateway to create. exact_replay: see `JobOptions`.
    flex_for_s: how long it may still wait for flex tiers; None without economy mode. receipt: the job's, to add to.
    shell: set if the command runs in place. It then keeps its keys, gets its servers' errors, and never restarts.
    argument_secrets: see `JobSpec`.
    """

    run_id: str
    number: int
    seed: int
    secrets: Mapping[str, str] = field(repr=False)
    store: LocalStore
    writer: CopyWriter
    argument_secrets: Sequence[str] = field(default=(), repr=False)
    env: Mapping[str, str] = field(default_factory=dict)
    direct: Sequence[str] = ()
    checkpoint_at: float = 0.0  # the Unix time of the newest kept file from which it resumes; 0 without any
    dotenv_names: frozenset[str] = frozenset()
    folders: Mapping[str, Path] = field(default_factory=dict)
    notes: Path | None = None
    exact_replay: bool = False
    terms: JobTerms = field(default_factory=JobTerms)
    flex_for_s: float | None = None
    receipt: Receipt = field(default_factory=Receipt)
    shell: UserShell | None = None


class ReplayReport(msgspec.Struct):
    """How much of the earlier work an attempt reused.

    recorded: responses stored before it began. replayed: those that it asked for again. requested: new responses.
    has_diverged: it sent other requests than the earlier attempts did. failed: requests that ended in an error.
    masked: replayed responses whose request had another random code or job folder. difference: if it has
    diverged, a heading and a diff of its first new request against the nearest recorded one.
    may_repeat_samples: only earlier releases set it.
    """

    recorded: int = 0
    replayed: int = 0
    requested: int = 0
    has_diverged: bool = False
    failed: int = 0
    masked: int = 0
    difference: str = ""
    may_repeat_samples: bool = False


@dataclass
class RequestCounts:
    """The outcomes of one attempt's model requests. Token counts and other free requests are no successes.

    succeeded, usd: new responses and their cost. failed: errors that the script got. broken: streams that restarted it.
    """

    replayed: int = 0
    succeeded: int = 0
    usd: float = 0.0
    failed: int = 0
    broken: int = 0
    first_error: str = ""


class JobTotals(msgspec.Struct):
    """The sums over all of a job's attempts.

    succeeded, failed: model requests, without those that a restart replayed. held_s: how long requests waited out
    outages. paid_again_usd: an estimate of what new responses cost while recorded ones were left unused.
    """

    restarts: int = 0
    succeeded: int = 0
    failed: int = 0
    held_s: float = 0.0
    paid_again_usd: float = 0.0
    first_error: str = ""


class AttemptProgress(msgspec.Struct):
    """How far an attempt's command got, and the most that any earlier one achieved.

    counts: it was interrupted, or may have been, in a way that counts as a stall unless it got further. cause: of that
    interruption, if known. stalls: the number in a row before this attempt. needs_user: the job has paused, and not
    at a budget. needs_option: resuming alone does not help, and the reason names what does.
    """

    requests: int = 0
    seconds: float = 0.0
    has_paid: bool = False
    counts: bool = False
    cause: str = ""
    most_requests: int = 0
    most_seconds: float = 0.0
    stalls: int = 0
    needs_user: bool = False
    needs_option: bool = False
