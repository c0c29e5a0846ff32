"""A deployment receiver with fake dependencies."""

import asyncio
from types import SimpleNamespace

from meshnode.workers.deploy.receiver import AppReceiver

from meshnode.mesh import Caller
from meshnode.workers.deploy.reload import Reloaded

CALLER = Caller("a" * 32, 0.0)


class Host:
    """A receiver with fake dependencies; `loads` stands in for loading an app."""

    state = SimpleNamespace(machine=SimpleNamespace(runs=()))

    def __init__(self, store):
        self.answers = {}
        self.loaded = []
        self.loads = self.builds = lambda folder: None
        self.hosting = AppReceiver(self, store, self._load, set, self._check)
        self.hosting.serve()

    def serve(self, kind, responder):
        self.answers[kind] = responder

    def members(self):
        return []

    async def _check(self, folder):
        self.builds(folder)

    async def _load(self, folder):
        await asyncio.sleep(0)
        self.loads(folder)
        self.loaded.append(folder)
        return Reloaded("v", ["qa"])

    async def ask(self, message):
        return await self.answers[type(message)](message, CALLER)
