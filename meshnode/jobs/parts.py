"""The stored form of a job: numbered parts in the run's copies.

The structs are stored as JSON objects, so later releases can add fields that have defaults.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, TypeAlias

import msgspec

from meshnode.core.text.redaction import secrets_in_arguments
from meshnode.evaluation.request_rows import KIND as JOB
from meshnode.jobs.attempt import AttemptProgress, JobTotals, ReplayReport
from meshnode.jobs.receipt import Receipt
from meshnode.storage.copies import Part

KIND = JOB

STATE, SPEC, SECRETS, PROJECT, FILES = range(5)  # PROJECT and FILES are lists of files
RESULTS = 50  # see `result_list`
VERSIONS = 100  # the packages of the first attempt
# 150 has the prices; see `terms`
CHOICE_PAGES = 200  # see `replay.notes`
LOG_PAGES = 1_000
DECISIONS = 500_000  # see `replay.shared_attempt`
PROJECT_CHUNKS = 1_000_000  # the contents of all files, concatenated in list order
FILE_CHUNKS = 2_000_000
RESULT_CHUNKS = 3_000_000

Restart: TypeAlias = Literal["always", "never"]


class JobSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The fixed description of a job.

    command: its arguments. script: the first of them, if that is a Python file or a notebook in the project.
    secrets: their names. economy_for_s: None without economy mode. values: those of a sweep's member.
    workdir: the folder in which the command runs, relative to the project. score: see `JobOptions`.
    hidden: secrets that only its submitter recognizes. Unset by default, because a parent job compares digests.

    A stored spec has placeholders for the secrets in `command`, `env`, `stdin` and `values`; see `job_secrets`.
    """

    command: list[str]
    script: str | None = None
    seed: int = 0
    env: dict[str, str] = {}
    stdin: str = ""
    secrets: list[str] = []
    direct: list[str] = []
    keep: list[str] = []
    tags: dict[str, str] = {}
    timeout_s: float | None = None
    restart: Restart = "always"
    exact_replay: bool = False
    economy_for_s: float | None = None
    values: dict[str, str] = {}
    workdir: str = ""
    score: str | None = None
    hidden: list[str] | msgspec.UnsetType = msgspec.UNSET

    @property
    def argument_secrets(self) -> list[str]:
        """The secrets in its arguments, variables and input, to hide wherever the job is shown."""
        known = [] if self.hidden is msgspec.UNSET else self.hidden
        return [*recognized_secrets(self.command, self.env, self.stdin), *known]


class JobState(msgspec.Struct, kw_only=True):
    """The state of a job's latest attempt.

    is_running: its command has started, and its end was not recorded. exit_code: None unless the command has ended by
    itself or at a limit. reason: why the attempt failed. warning, warnings: see `JobResult`.
    seconds: the running time of all attempts.
    """

    attempts: int = 0
    host: str = ""
    is_running: bool = False
    exit_code: int | None = None
    reason: str = ""
    warning: str = ""
    warnings: list[str] = []
    seconds: float = 0.0
    log_bytes: int = 0
    replay: ReplayReport = msgspec.field(default_factory=ReplayReport)
    totals: JobTotals = msgspec.field(default_factory=JobTotals)
    progress: AttemptProgress = msgspec.field(default_factory=AttemptProgress)
    receipt: Receipt = msgspec.field(default_factory=Receipt)


def recognized_secrets(command: Sequence[str], env: Mapping[str, str], stdin: str) -> list[str]:
    """Return the secrets that any host recognizes in a job's arguments, variables and input."""
    as_options = [word for name, value in env.items() for word in (f"--{name}", value)]
    return secrets_in_arguments([*command, *as_options, stdin])


def json_part(number: int, value: object) -> Part:
    """Encode a struct as a part."""
    return Part(number, msgspec.json.encode(value))
