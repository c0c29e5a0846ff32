"""The state that an optimization starts from when none is given, and the settings of a resumed one."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from meshnode.evaluation.promoted_state import EMPTY, retained_promotions, starting_promotion
from meshnode.evaluation.run_writer import opened_store
from meshnode.evaluation.state_loading import state_as_object
from meshnode.mesh import Mesh
from meshnode.optimization.history import KIND, load_trials
from meshnode.optimization.search_space import State, digest
from meshnode.programs.state_validation import MODEL
from meshnode.storage.runs import Runs, resolve_run


def on_listed_model(base: State, models: Sequence[str]) -> State:
    """Return the base on the first of these models, unless it names one of them. No other model is ever called."""
    return {**base, MODEL: models[0]} if models and base.get(MODEL) not in models else base


async def default_base(
    mesh: Mesh, program: str, run: str | None, runs: Runs | str | None, models: Sequence[str] = ()
) -> State:
    """Return the promoted state, or for a resumed run the one that it started with."""
    if run is None:
        return state_as_object((await starting_promotion(mesh, program)).state or EMPTY)
    wanted, stored = await asyncio.to_thread(_stored_base, run, runs)
    if stored is not None or wanted in (None, digest({})):
        return stored or {}
    await starting_promotion(mesh, program)
    states = (state_as_object(one.state or EMPTY) for one in retained_promotions(mesh.state, program))
    retained = (on_listed_model(state, models) for state in states)
    return next((state for state in retained if digest(state) == wanted), {})  # resuming reports a mismatch


async def stored_settings(run_id: str, runs: Runs | str | None) -> Mapping[str, Any]:
    """Return the settings of a run to resume."""

    def read() -> Mapping[str, Any]:
        with opened_store(runs) as store:
            return resolve_run(store, run_id).settings

    return await asyncio.to_thread(read)


def _stored_base(run_id: str, runs: Runs | str | None) -> tuple[Any, State | None]:
    """Return the digest of a run's base, and the base itself if a checkpoint has it."""
    with opened_store(runs) as store:
        run = resolve_run(store, run_id)
        trials = load_trials(store, run.run_id) if run.kind == KIND else []
        return run.settings.get("base"), trials[0].candidate.state if trials else None
