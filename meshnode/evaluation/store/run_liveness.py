"""Whether a run that has no end yet still runs, or was interrupted: its process was killed, or its machine is gone.

On the machine that ran it, the process is looked up. Elsewhere only its silence is told, for that machine may sleep and
go on later. Of runs that earlier releases began, nothing is known.
"""

from __future__ import annotations

import threading
import time

from meshnode.errors import InvalidInput, StorageError
from meshnode.evaluation.store.run_owner import run_by, run_by_us
from meshnode.evaluation.store.runs import Run, RunWriter

EVERY_S = 60.0
SILENT_S = 300.0  # more than signs that come late, and clocks that differ a little
DEAD_S = 24 * 3600.0  # one that is not known to run for longer than this was killed

INTERRUPTED = "interrupted"


def standing(run: Run) -> str:
    """How a run stands, as far as it can be told from here.

    "running", "done", "stopped", "failed", "interrupted", "silent for 3 hours", or "not ended": nothing more is known.
    """
    if run.state != "running":
        return run.state
    if (who := run_by(run.summary)) is None:
        return "not ended"
    if who.is_here:
        return "running" if who.is_alive else INTERRUPTED
    silent_s = time.time() - who.at
    return "running" if silent_s < SILENT_S else f"silent for {_in_words(silent_s)}"


def may_go_on(run: Run) -> bool:
    """Whether something may still write to it, as far as it can be told from here."""
    return run.state == "running" and (standing(run) == "running" or time.time() - run.created <= DEAD_S)


def how_to_go_on(run: Run) -> str | None:
    """What to do if it was interrupted; None if it ended, or is known to run."""
    if run.state != "running" or standing(run) == "running":
        return None
    if run.kind == "dspy":
        return f"run the same code again, with session(run={run.run_id!r})"
    return f"give the same command again, with --resume {run.run_id}"


def take_up(runs: RunWriter, run_id: str) -> None:
    """Say that this process has the run under way, from now on or still."""
    runs.end_run(run_id, "running", run_by_us())


class SignsOfLife:
    """Tells every minute that this process still has a run under way, until `end`."""

    def __init__(self, runs: RunWriter, run_id: str) -> None:
        self._runs = runs
        self._run_id = run_id
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._tell, name="signs of life", daemon=True)
        self._thread.start()

    def end(self) -> None:
        """Return once nothing more is told. Blocks."""
        self._ended.set()
        self._thread.join()

    def _tell(self) -> None:
        while not self._ended.wait(EVERY_S):
            try:
                run = self._runs.load_run(self._run_id)
                who = run_by(run.summary)
                if run.state != "running" or who is None or not who.is_us:
                    return  # while this machine slept, another went on with it
                take_up(self._runs, self._run_id)
            except StorageError:
                continue  # whoever writes rows is told
            except InvalidInput:
                return  # it was deleted


def _in_words(seconds: float) -> str:
    sizes = ((86400, "day"), (3600, "hour"), (60, "minute"))
    size, unit = next((one for one in sizes if seconds >= one[0]), sizes[-1])
    count = int(seconds // size)
    return f"{count} {unit}{'' if count == 1 else 's'}"
