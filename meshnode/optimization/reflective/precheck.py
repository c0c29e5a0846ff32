"""Checks that the strategy `gepa` can work, before a run spends anything."""

from __future__ import annotations

from meshnode.core.host.setup_advice import offer_models
from meshnode.errors import InvalidInput
from meshnode.evaluation.budget_check import inspect_program
from meshnode.evaluation.request import RunRequest
from meshnode.mesh import Mesh
from meshnode.models.routing.advertisements import GetOffers
from meshnode.optimization.search_space import Space
from meshnode.optimization.state_precheck import check_candidates, check_models


async def check_reflection(mesh: Mesh, program: str, space: Space, request: RunRequest, model: str | None) -> None:
    """Raise InvalidInput if no candidate could be applied, or UnknownMethod if the mesh lacks the reflection model."""
    if request.run is not None:
        return
    is_plain = any(one.get("instructions", "") is None for one in await inspect_program(mesh, program, request.tags))
    if is_plain and "instructions" not in space.base:
        sample = Space(base=space.base, instructions=["Answer."])
        await check_candidates(mesh, program, sample, request, has_teacher=False)
    if model is not None:
        await check_models(mesh, [model])
    elif not any(node.offers for node in await mesh.request(mesh.me.node_id, GetOffers())):
        raise InvalidInput(f"the strategy 'gepa' reflects with a model of the mesh, which has none; {offer_models()}")
