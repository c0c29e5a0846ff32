"""Demo selection for blocking code: `mesh.demos`."""

from __future__ import annotations

from typing import Unpack

from meshnode.core.runtime.loop_thread import Runner, call_now
from meshnode.evaluation.dataset import Examples
from meshnode.integrations.dspy_provider import named_run
from meshnode.optimization.demos.progress import RoundProgress
from meshnode.optimization.demos.request import SelectOptions
from meshnode.optimization.demos.result import Selection
from meshnode.optimization.demos.select import Demos
from meshnode.programs.tasks.run_context import current_run, run_context


class BlockingDemos:
    """A thread-safe blocking version of `Demos`."""

    def __init__(self, run: Runner, demos: Demos) -> None:
        self._run = run
        self._demos = demos

    def select(self, program: str, train: Examples, **options: Unpack[SelectOptions]) -> Selection:
        """Choose demos for a program, like `Demos.select`. `on_progress` is called on the node's thread.

        Args:
            program: the name of a program that accepts a state.
            train: examples, or the path of a data file.
            **options: such as `k` and `metric`; see `SelectOptions`.

        Raises:
            RemoteError: every run of the program failed.
            MeshError: every run scored 0; or as in `evaluate`.

        Examples:
            >>> with meshnode.connect() as mesh:
            ...     selection = mesh.demos.select("triage", "support.csv", k="auto", budget_usd=1)
            >>> selection.decided, len(selection.demos)
            ('mesh', 43)
        """
        payer = named_run() if options.get("budget_usd") is None else current_run().payer

        async def select() -> Selection:
            with run_context(payer=payer):
                return await self._demos.select(program, train, **options)

        return self._run(select())

    def rounds(self) -> list[RoundProgress]:
        """Return this client's recent rounds, most recently updated last."""
        return self._run(call_now(self._demos.rounds))
