"""Builds a release that is about to start, in the workers that will then serve it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from consensus.machines.releases import Code
from meshnode.errors import AppError, Closed, MeshError
from meshnode.evaluation.promoted_state import Promotion, decoded_state, promotion_of
from meshnode.mesh import Caller, Mesh
from meshnode.node.features.hosted_apps import HostedApps, described
from meshnode.programs.roles import leaves
from meshnode.workers.deploy import build_check
from meshnode.workers.deploy.archives import Archives
from meshnode.workers.deploy.messages import BUILD_S, BuildRelease, Built
from meshnode.workers.started import Workers


class ReleaseBuilds:
    """Holds the workers of each build until its sender lets go of them, or has been silent for too long."""

    def __init__(self, mesh: Mesh, hosted: HostedApps, archives: Archives) -> None:
        self._mesh = mesh
        self._hosted = hosted
        self._archives = archives
        self._held: dict[Code, asyncio.Task[None]] = {}

    @property
    def digests(self) -> set[str]:
        """The files of the builds."""
        return {code.files for code, task in self._held.items() if not task.done()}

    async def build(self, message: BuildRelease, _: Caller) -> Built | None:
        """Serve `BuildRelease`."""
        release = message.release
        if not self._hosted.can_load(release.code):
            return None
        workers = await self._start(message)
        if release.name and workers.pool.ecosystems:
            raise AppError("only the unnamed app can have ecosystems; push this one without --name")
        state = self._mesh.state
        await state.reach(message.after)
        states = {program: promotion_of(state, release, program) for program in workers.pool.programs()}
        versions = {program: one.version for program, one in states.items() if one.version}
        states |= {given.program: Promotion(state=decoded_state(given)) for given in message.states}
        built = described(release, workers)
        if not release.skip_build:
            built = replace(built, steps=await build_check.check_builds(workers, states))
        warnings = [] if workers.installed is None or release.packages else list(workers.installed.warnings)
        roles = {name: [path for path, _ in leaves(group)] for name, group in workers.pool.ecosystems.items()}
        return Built(built, versions, warnings, roles)

    def let_go(self, codes: Iterable[Code]) -> None:
        """Stop holding workers. They stay if their release has started."""
        for code in codes:
            if (task := self._held.pop(code, None)) is not None:
                task.cancel()

    async def close(self) -> None:
        """Let go of all workers."""
        tasks = list(self._held.values())
        self.let_go(list(self._held))
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _start(self, message: BuildRelease) -> Workers:
        code = message.release.code
        started: asyncio.Future[Workers] = asyncio.get_running_loop().create_future()

        async def hold() -> None:
            if message.archive:
                await self._archives.store(code.files, message.archive)
            async with self._hosted.hold(message.release, message.source) as workers:
                started.set_result(workers)
                await asyncio.sleep(BUILD_S)

        self.let_go([code])
        holding = self._held[code] = asyncio.create_task(hold())
        outcomes: list[asyncio.Future[Any]] = [started, holding]
        await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
        if started.done():
            return started.result()
        if holding.cancelled():  # by another push of the same files, or because this node stops
            raise Closed("this build was interrupted")
        error = holding.exception()
        assert error is not None, "it only returns after it has started"
        if isinstance(error, MeshError) and not isinstance(error, Closed):
            raise AppError(str(error)) from None  # so that the sender does not take it for a lost connection
        raise error
