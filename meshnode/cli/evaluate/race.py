"""`meshnode eval --race`, which a temporary node coordinates, as it does an optimisation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from meshnode.cli.common.output import print_status
from meshnode.cli.evaluate.execution import Examples

if TYPE_CHECKING:
    from meshnode.core.config.node import Config
    from meshnode.evaluation.results import EvaluationResult
    from meshnode.evaluation.variant_race import RaceProgress


def run_race(
    program: str,
    examples: Examples,
    variants: Mapping[str, Mapping[str, Any]],
    options: Mapping[str, Any],
    config: Config,
    keep: bool | None,
) -> list[tuple[str, dict[str, Any]]]:
    """Race the variants, and return their labelled summaries. Those of dropped variants have "dropped"."""
    from meshnode.cli.connection.temporary_node import run_temporary_node
    from meshnode.core.logs import configure_logs
    from meshnode.core.runtime.event_loop import run
    from meshnode.runs.store import default_url

    options = {**options, "keep": keep is not False, "keep_results": False, **({"runs": default_url()} if keep else {})}
    configure_logs(config.log_level)
    reported: set[str] = set()

    def show(progress: RaceProgress) -> None:
        for label in progress.dropped:
            if label not in reported:
                reported.add(label)
                print_status(f"dropped {label} after {progress.done[label]} examples; {progress.leader} leads")

    async def work() -> dict[str, EvaluationResult]:
        async with run_temporary_node(config) as node:
            return await node.race(program, examples, variants, on_progress=show, **options)

    return [
        (label, result.summary() | ({} if result.complete else {"dropped": True}))
        for label, result in run(work()).items()
    ]
