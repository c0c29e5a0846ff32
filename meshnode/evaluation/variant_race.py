"""Races several variants of one evaluation, such as models or states. Each is stored as a run of its own."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, aclosing
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import RunWarnings, active_warnings
from meshnode.errors import InvalidInput
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.coordinator import Settings
from meshnode.evaluation.dataset import Examples, as_mapping, batches
from meshnode.evaluation.label_check import precheck_labels
from meshnode.evaluation.pinning import PINNED, Pins
from meshnode.evaluation.race_runner import RaceRunner, slots_for
from meshnode.evaluation.racing import Race, shuffled
from meshnode.evaluation.request import EvaluationRequest, prepare
from meshnode.evaluation.result_warnings import with_warnings
from meshnode.evaluation.results import EvaluationResult
from meshnode.evaluation.run_writer import open_run
from meshnode.mesh import Mesh
from meshnode.models.limits.run_budget import within_budget

log = get_logger("meshnode.evaluation")


class RaceProgress(msgspec.Struct, frozen=True):
    """The examples that each variant has finished, the variants that were dropped, and the leader so far."""

    done: dict[str, int]
    dropped: list[str]
    leader: str


async def race_variants(
    mesh: Mesh,
    program: str,
    examples: Examples,
    requests: Mapping[str, EvaluationRequest],
    pins: Pins | None,
    on_progress: Callable[[RaceProgress], None] | None = None,
) -> dict[str, EvaluationResult]:
    """Return each variant's result by label. That of a dropped one is incomplete, and its run can be resumed.

    The first request's `limit` and `tags` apply to the race. Raises as `evaluate` does.
    """
    if not requests or any(one.run is not None or one.on_row or one.local for one in requests.values()):
        raise InvalidInput("a race needs variants, and takes none of run, on_row and local; use evaluate for those")
    first = next(iter(requests.values()))
    read = [example async for batch in batches(examples, first.limit) for example in batch]
    if not (data := [as_mapping(example, index) for index, example in enumerate(read)]):
        raise InvalidInput("the data set is empty; give at least one example")
    warnings = {label: RunWarnings(log.warning, active_warnings.get()) for label in requests}
    prepared = {}
    for label, request in requests.items():
        with warnings[label].as_current():
            prepared[label] = await prepare(mesh, program, request, pins)
            await precheck_labels(mesh, program, data, request.metric, request, prepared[label].state)
    async with AsyncExitStack() as stack:
        runs, entrants = {}, {}
        for label, request in requests.items():
            with warnings[label].as_current():
                run = runs[label] = await stack.enter_async_context(open_run(request, prepared[label]))
            if run is not None:
                run.end("stopped", None)  # if the race is interrupted
            settings = replace(
                Settings.of(request),
                run_id=uuid4().hex if run is None else run.run_id,
                state=prepared[label].state,
                pinned=prepared[label].settings.get(PINNED),
                total=None,
            )
            await stack.enter_async_context(within_budget(mesh, settings.run_id, settings.budget_usd))
            with warnings[label].as_current():
                entrants[label] = BatchedEvaluation(mesh, program, data, settings, run)
        race = Race(entrants, len(data))
        runner = RaceRunner(race, entrants, shuffled(len(data), 0), lambda: slots_for(mesh, program, first.tags))
        async with aclosing(runner.steps()) as steps:
            async for _ in steps:
                if runner.unbuilt:
                    raise next(iter(runner.unbuilt.values()))
                if on_progress is not None:
                    done = {label: len(one.rows) for label, one in entrants.items()}
                    on_progress(RaceProgress(done, list(race.dropped), race.leader))
        results = {label: await entrant.result() for label, entrant in entrants.items()}
        for label, run in runs.items():
            with warnings[label].as_current():
                results[label] = with_warnings(results[label], has_budget=requests[label].budget_usd is not None)
            if run is not None:
                run.end_with(results[label])
    return {
        label: replace(results[label], run=None, save_error=run.save_error)
        if run and run.save_error
        else results[label]
        for label, run in runs.items()
    }
