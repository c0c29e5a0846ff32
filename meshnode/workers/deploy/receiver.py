"""Receives pushed apps, if enabled, and activates them only if they load.

    write a new folder -> new workers load it -> update state.json -> old workers drain -> prune

A crash before the update leaves the old app active. Concurrent pushes are rejected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec
import structlog

from channels.transport import ChannelName
from meshnode.errors import ConfigError, InvalidInput, MeshError, Overloaded
from meshnode.mesh import Caller, Mesh, Request
from meshnode.workers.deploy.app_store import Arrived, Changes, KeptApps
from meshnode.workers.deploy.bundle import File
from meshnode.workers.deploy.reload import Reloaded

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

NOT_ACCEPTING = "this host accepts no apps; start it with --accept-apps DIR to allow it"

log = structlog.get_logger("meshnode.shipping")


class Held(msgspec.Struct, array_like=True, frozen=True):
    """A host's deployment status. digests: its unmodified files by path. previous: the rollback target."""

    accepts: bool
    digests: dict[str, bytes] = {}
    current: Arrived | None = None
    previous: Arrived | None = None


class AskHeld(Request[Held], array_like=True, frozen=True):
    """Request for a host's deployment status."""

    command: ClassVar[str] = "mesh.app.held"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[type[Held]] = Held

    files: bool = False  # include file digests


class Taken(msgspec.Struct, array_like=True, frozen=True):
    """The result of a push or rollback, with the app version that the workers loaded."""

    version: str
    programs: list[str]
    changes: Changes = Changes()


class TakeApp(Request[Taken], array_like=True, frozen=True):
    """Request to deploy an app. Fails with InvalidInput, TooLarge, Overloaded, or AppError if it does not load."""

    command: ClassVar[str] = "mesh.app.take"
    channel: ClassVar[ChannelName] = "inference"  # the channel for large messages
    reply: ClassVar[type[Taken]] = Taken

    files: list[File]


class GoBack(Request[Taken], array_like=True, frozen=True):
    """Request to roll back to the previous app."""

    command: ClassVar[str] = "mesh.app.back"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[type[Taken]] = Taken


def open_kept(config: Config) -> KeptApps | None:
    """Open the app store, or return None if pushes are disabled. Raises ConfigError."""
    if config.accept_apps is None:
        return None
    if config.key_file is None or config.insecure:
        raise ConfigError(
            "accept_apps: requires a mesh with a key, or anyone could run code here; see `meshnode keygen`"
        )
    if config.app is None or config.app.startswith("/") or ".." in config.app:
        raise ConfigError('accept_apps: set which app to load, relative to the pushed folder: app = "app:app"')
    if config.role != "node" or config.workers < 1:
        raise ConfigError("accept_apps: this node runs no programs; it needs the role node, and workers")
    return KeptApps(config.accept_apps)


class Hosting:
    """Handles deployment requests.

    load(folder): reloads the workers from that folder. in_use(): the folders that workers still run from.
    """

    def __init__(
        self,
        mesh: Mesh,
        kept: KeptApps | None,
        load: Callable[[Path | None], Awaitable[Reloaded]],
        in_use: Callable[[], Collection[Path]],
    ) -> None:
        self._mesh = mesh
        self._kept = kept
        self._load = load
        self._in_use = in_use
        self._taking: asyncio.Task[Taken] | None = None

    def serve(self) -> None:
        """Register the handlers. Raises ConfigError if another node uses the same directory."""
        if self._kept is not None:
            self._kept.hold()
        self._mesh.serve(AskHeld, self._tell)
        self._mesh.serve(TakeApp, self._take)
        self._mesh.serve(GoBack, self._go_back)

    async def _tell(self, message: AskHeld, _: Caller) -> Held:
        if self._kept is None:
            return Held(False)
        files = await asyncio.to_thread(self._kept.files) if message.files else []
        state = self._kept.state
        return Held(True, {one.path: one.digest for one in files}, state.current, state.previous)

    async def _take(self, message: TakeApp, caller: Caller) -> Taken:
        kept = self._accepting()
        sender = next((one.name for one in self._mesh.members() if one.node_id == caller.peer), caller.peer)

        async def take() -> Taken:
            arrived, changes = await asyncio.to_thread(kept.write, message.files, sender)
            return await self._run(kept, arrived, changes)

        return await self._alone(take())

    async def _go_back(self, _: GoBack, __: Caller) -> Taken:
        kept = self._accepting()
        previous = kept.state.previous
        if previous is None:
            raise InvalidInput("this host has no earlier app to go back to")

        async def back() -> Taken:
            changes = await asyncio.to_thread(kept.changes_to, previous)
            return await self._run(kept, previous, changes)

        return await self._alone(back())

    def _accepting(self) -> KeptApps:
        if self._kept is None:
            raise InvalidInput(NOT_ACCEPTING)
        if self._taking is not None:
            raise Overloaded("this host is already deploying another app", retry_after_s=5.0)
        return self._kept

    async def _alone(self, work: Any) -> Taken:
        """Run a deployment to completion, even if the caller disconnects."""
        self._taking = asyncio.get_running_loop().create_task(work)
        self._taking.add_done_callback(self._done)
        return await asyncio.shield(self._taking)

    def _done(self, taking: asyncio.Task[Taken]) -> None:
        self._taking = None
        if not taking.cancelled() and (error := taking.exception()) is not None:
            log.warning("app deployment failed", error=str(error))

    async def _run(self, kept: KeptApps, arrived: Arrived, changes: Changes) -> Taken:
        before = kept.folder
        try:
            reloaded = await self._load(kept.root / arrived.folder)
            try:
                await asyncio.to_thread(kept.switch, arrived)
            except MeshError:
                await self._load(before)
                raise
        finally:
            await asyncio.to_thread(kept.tidy, self._in_use())
        log.info("app deployed", sender=arrived.sender, version=reloaded.version, folder=arrived.folder)
        return Taken(reloaded.version, reloaded.programs, changes)

    async def close(self) -> None:
        """Cancel any deployment in progress and unlock the store."""
        if self._taking is not None:
            self._taking.cancel()
            await asyncio.wait([self._taking])
        if self._kept is not None:
            self._kept.release()
