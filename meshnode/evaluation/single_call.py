"""Runs a program once, with an evaluation's scheduling, retries and cancellation, but without scoring.

A call that times out is not retried, because its side effects have already happened.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.errors import InvalidInput, RemoteError
from meshnode.evaluation.coordinator import TRIED_ONCE, Evaluation, Settings
from meshnode.evaluation.dataset import fields_of
from meshnode.evaluation.options import EVALUATE, check_options, check_program_and_metric
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.evaluation.state_loading import state_as_json
from meshnode.mesh import Mesh


async def run_program(
    mesh: Mesh,
    program: str,
    inputs: Mapping[str, Any],
    *,
    state: Any = None,
    distributed: Distributed = "auto",
    tags: Mapping[str, str] | None = None,
    timeout_s: float = 120.0,
) -> Any:
    """Run a program on an eligible node and return its prediction. For `state`, see `state_loading`.

    Raises RemoteError for a program exception (`code` is its type name), and anything that `evaluate` raises.
    """
    check_program_and_metric(program, _unscored)
    check_options(EVALUATE, {"distributed": distributed, "tags": tags, "timeout_s": timeout_s})
    if (fields := fields_of(inputs)) is None:  # a string would be read as the path of a data file
        raise InvalidInput(
            f"the inputs of {program!r} are a {type(inputs).__name__}; give them by name: {{'question': 'Why?'}}"
        )
    settings = Settings(
        metric=_unscored,
        distributed=distributed,
        state=None if state is None else state_as_json(state),
        tags=tags or {},
        task_timeout_s=timeout_s,
        retry_timeouts=False,
    )
    result = await Evaluation(mesh, program, [fields], settings).run()
    [row] = result.results
    if row.error is not None:
        raise RemoteError(row.error.message.removesuffix(TRIED_ONCE), code=row.error.type)
    return row.prediction


def _unscored(_example: Any, _prediction: Any, _trace: Any = None) -> float:
    return 0.0
