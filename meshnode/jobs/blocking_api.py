"""Thread-safe blocking wrappers of `meshnode.jobs.api`."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Unpack

from meshnode.detached.blocking_api import BlockingRunHandle
from meshnode.jobs.api import JobHandle, Jobs
from meshnode.jobs.reader import JobResult
from meshnode.jobs.request import JobOptions
from meshnode.jobs.sweeps.grid import Each
from meshnode.jobs.sweeps.handle import SweepHandle
from meshnode.jobs.sweeps.table import SweepStatus
from meshnode.jobs.terms import Prices
from meshnode.state.blocking_api import Runner


class BlockingJobs:
    """Scripts and commands that run in the mesh; see `Jobs`."""

    def __init__(self, run: Runner, jobs: Jobs) -> None:
        self._run = run
        self._jobs = jobs

    def submit(
        self,
        command: str | Sequence[str],
        *,
        folder: str | os.PathLike[str] | None = None,
        **options: Unpack[JobOptions],
    ) -> BlockingJobHandle:
        """Submit a script, or a command with its arguments, and return once its files are durable in the mesh.

        Args:
            command: a script, such as "tune.py", or a list of a command and its arguments.
            folder: the one to ship; by default the current one.
            **options: see `JobOptions`.

        Raises:
            InvalidInput: the command, the folder or an option is invalid.
            TooLarge: the folder or the arguments exceed their limit.
            Unreachable: no host accepts the job.
            NoLeader: the mesh has no majority of voters.
            StorageError: the job could not be stored.

        Examples:
            >>> with meshnode.connect() as mesh:
            ...     result = mesh.jobs.submit("tune.py", budget_usd=1).wait()
            >>> result.exit_code, [file.path for file in result.files]
            (0, ['best.json'])
        """
        return BlockingJobHandle(self._run, self._run(self._jobs.submit(command, folder=folder, **options)))

    def get(self, run: str) -> BlockingJobHandle:
        """Return the handle for an id, a name or "last"."""
        return BlockingJobHandle(self._run, self._run(self._jobs.get(run)))

    def sweep(
        self,
        command: str | Sequence[str],
        *,
        each: Each,
        folder: str | os.PathLike[str] | None = None,
        **options: Unpack[JobOptions],
    ) -> BlockingSweepHandle:
        """Submit one job for each combination of values, which replace `{NAME}` in the arguments."""
        return BlockingSweepHandle(self._run, self._run(self._jobs.sweep(command, each=each, folder=folder, **options)))

    def get_sweep(self, sweep: str) -> BlockingSweepHandle:
        """Return the handle for a sweep's id or name."""
        return BlockingSweepHandle(self._run, self._run(self._jobs.get_sweep(sweep)))


class BlockingJobHandle(BlockingRunHandle):
    """One job; see `JobHandle`."""

    _handle: JobHandle

    def wait(self, timeout_s: float | None = None, *, keep_results: bool = True) -> JobResult:  # type: ignore[override] # each kind of run has its own result
        """Wait for the job to end, and return its exit code and files, also if its command has failed."""
        return self._run(self._handle.wait(timeout_s, keep_results=keep_results))

    def logs(self, *, follow: bool = False) -> Iterator[str]:
        """Yield the job's output in pieces.

        Args:
            follow: continue until the job is no longer queued or running.
        """
        pieces = self._handle.logs(follow=follow)

        async def next_piece() -> str:
            return await anext(pieces, "")

        return iter(lambda: self._run(next_piece()), "")

    def download(self, folder: str | os.PathLike[str]) -> dict[str, Path]:
        """Write the job's new and changed files into a folder, and return their paths. Older files are renamed."""
        return self._run(self._handle.download(folder))


class BlockingSweepHandle:
    """One sweep; see `SweepHandle`."""

    def __init__(self, run: Runner, handle: SweepHandle) -> None:
        self.id, self._run, self._handle = handle.id, run, handle

    def progress(self) -> SweepStatus:
        """Return the table so far."""
        return self._run(self._handle.progress())

    def wait(self, timeout_s: float | None = None) -> SweepStatus:
        """Wait until no member is queued or running, and return the table."""
        return self._run(self._handle.wait(timeout_s))

    def download(self, folder: str | os.PathLike[str]) -> dict[str, Path]:
        """Write `sweep.csv` and a folder for each member, and return these folders by run id."""
        return self._run(self._handle.download(folder))

    def cancel(self) -> None:
        """Cancel the unfinished members permanently."""
        self._run(self._handle.cancel())

    def pause(self) -> None:
        """Stop the unfinished members until they are resumed."""
        self._run(self._handle.pause())

    def resume(self, *, budget_usd: float | None = None, prices: Prices | None = None) -> None:
        """Continue the paused and failed members.

        Args:
            budget_usd: a new total for the sweep.
        """
        self._run(self._handle.resume(budget_usd=budget_usd, prices=prices))

    def delete(self) -> None:
        """Delete all members."""
        self._run(self._handle.delete())
