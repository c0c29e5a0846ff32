"""Warns when a recorded response comes from a server that no longer serves its model.

The response is still replayed: a new address may hold a retrained model, or only a replica that has moved.
"""

from __future__ import annotations

from meshnode.core.run_warnings import current_warnings
from meshnode.detached.repointed_models import Fingerprints, repointed
from meshnode.models.service import Models

MAX_RECORDED = 16  # fingerprints per model and response


class ReplacedServers:
    """Compares the servers of recorded responses with those that the mesh has when each model is first replayed."""

    def __init__(self, models: Models) -> None:
        self._models = models
        self._warnings = current_warnings()
        self._current: Fingerprints = {}

    async def to_record(self, model: str) -> Fingerprints:
        """Return what to store with a new response. All of the model's servers count, since any could have sent it."""
        servers = await self._models.server_fingerprints(model)
        return {name: sorted(each)[:MAX_RECORDED] for name, each in servers.items()}

    async def describe(self, recorded: Fingerprints) -> str:
        """Return a warning if none of a response's servers is left. A model that is unavailable counts as unchanged."""
        for model in recorded.keys() - self._current.keys():
            if servers := await self._models.server_fingerprints(model):
                self._current[model] = sorted(set[str]().union(*servers.values()))
        if not (models := repointed(recorded, self._current)):
            return ""
        return (
            f"the model {models[0]} now has another server or other parameters, but its earlier responses are "
            "replayed; if it answers differently now, start a new run without --reuse"
        )

    async def check(self, recorded: Fingerprints) -> None:
        """Add the result of `describe` to the job's warnings."""
        self._warnings.add(await self.describe(recorded))
