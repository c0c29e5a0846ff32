"""Pins the shared variables and the promoted state at the start of a run, and checks that its model exists."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import asdict
from typing import Any

from meshnode.core.config.vendors import may_be_offered
from meshnode.core.serialization import unpack
from meshnode.core.task_context import TaskContext
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import UnknownMethod
from meshnode.evaluation.promoted_state import Promotion, starting_promotion
from meshnode.mesh import Mesh
from meshnode.models.routing.advertisements import GetOffers, Offer
from meshnode.state.variables import Variables

PINNED = "pinned_variables"  # the run setting that holds their values
OFFERS_S = 2.0  # a node that has just joined may not know the models yet


class Pins:
    """The source of the current values that a run pins when it starts."""

    def __init__(self, mesh: Mesh, variables: Variables) -> None:
        self._mesh = mesh
        self._variables = variables

    async def variables(self) -> dict[str, Any]:
        """Return the values after all acknowledged writes, with those of the caller's session. Raises NoLeader."""
        await self._variables.state.barrier("linearizable")
        context = TaskContext()
        await context.ready()
        session = context.task_fields().get("variables")
        shared = {} if self._variables.mismatch() else self._variables.all()  # if unknown here, hosts use their own
        return shared | (unpack(session) if session else {})

    def described(self) -> list[dict[str, Any]]:
        """Describe the app's variables, followed by the mesh's, which take precedence."""
        declared = [{"type": one.kind, **asdict(one)} for one in self._variables.declared.values()]
        return [*declared, *self._variables.describe()]

    async def promotion(self, program: str) -> Promotion:
        """Return a program's promoted version."""
        return await starting_promotion(self._mesh, program)


async def offered_models(mesh: Mesh) -> dict[str, Offer]:
    """Return an offer of each model that this node knows, by name."""
    return {offer.model: offer for node in await mesh.request(mesh.me.node_id, GetOffers()) for offer in node.offers}


async def require_model(mesh: Mesh, model: str) -> None:
    """Raise UnknownMethod unless a node offers the model."""
    deadline = asyncio.get_running_loop().time() + OFFERS_S
    while True:
        names = await offered_models(mesh)
        if may_be_offered(model, names):
            return
        if asyncio.get_running_loop().time() > deadline:
            raise unknown_model(model, names)
        await asyncio.sleep(0.1)


def unknown_model(model: str, names: Collection[str]) -> UnknownMethod:
    """Build the error for a model that is not among the mesh's."""
    hint = did_you_mean(model, names, end=" ")
    return UnknownMethod(f"the mesh has no model {model!r}; {hint}it has: {', '.join(sorted(names)) or 'none'}")
