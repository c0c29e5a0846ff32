"""A host's side of a push: it takes an app only if it was started to, and runs it only if it loads.

    write beside -> new workers load it -> state.json names it -> old workers end with their work -> tidy up

A node that dies between two steps has the app it had. One that is asked while it takes another refuses.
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
    """What a host says of itself. digests: by path, of the files that need not be sent again. previous: can go back."""

    accepts: bool
    digests: dict[str, bytes] = {}
    current: Arrived | None = None
    previous: Arrived | None = None


class AskHeld(Request[Held], array_like=True, frozen=True):
    """Does this host accept apps, and what has it?"""

    command: ClassVar[str] = "mesh.app.held"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[type[Held]] = Held

    files: bool = False  # whether to tell the digests


class Taken(msgspec.Struct, array_like=True, frozen=True):
    """A host runs what it was sent. version: of the app as its workers have loaded it."""

    version: str
    programs: list[str]
    changes: Changes = Changes()


class TakeApp(Request[Taken], array_like=True, frozen=True):
    """Run this app from now on. Refused with InvalidInput, TooLarge, AppError if it does not load, Overloaded."""

    command: ClassVar[str] = "mesh.app.take"
    channel: ClassVar[ChannelName] = "inference"  # which carries bulk
    reply: ClassVar[type[Taken]] = Taken

    files: list[File]


class GoBack(Request[Taken], array_like=True, frozen=True):
    """Run the app that ran before the present one."""

    command: ClassVar[str] = "mesh.app.back"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[type[Taken]] = Taken


def open_kept(config: Config) -> KeptApps | None:
    """Where this node keeps apps that it is sent; None: it accepts none. Raises ConfigError if it must not."""
    if config.accept_apps is None:
        return None
    if config.key_file is None or config.insecure:
        raise ConfigError(
            "accept_apps: only in a mesh with a key, else anybody could run code here; see `meshnode keygen`"
        )
    if config.app is None or config.app.startswith("/") or ".." in config.app:
        raise ConfigError(
            'accept_apps: say which app to load from what is sent: app = "app:app", as seen from its folder'
        )
    if config.role != "node" or config.workers < 1:
        raise ConfigError("accept_apps: this node runs no programs; it needs the role node, and workers")
    return KeptApps(config.accept_apps)


class Hosting:
    """One node's answers. load(folder): have new workers load the app from there, and the old ones retire. in_use():
    the folders that workers still run from."""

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
        """Answer from now on. Raises ConfigError if another node uses the same directory."""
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
            raise Overloaded("this host takes another app just now", retry_after_s=5.0)
        return self._kept

    async def _alone(self, work: Any) -> Taken:
        """Carry it through, also when who asked goes away: an app arrives whole, or not at all."""
        self._taking = asyncio.get_running_loop().create_task(work)
        self._taking.add_done_callback(self._done)
        return await asyncio.shield(self._taking)

    def _done(self, taking: asyncio.Task[Taken]) -> None:
        self._taking = None
        if not taking.cancelled() and (error := taking.exception()) is not None:
            log.warning("an app was not taken", error=str(error))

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
        log.info("an app was taken", sender=arrived.sender, version=reloaded.version, folder=arrived.folder)
        return Taken(reloaded.version, reloaded.programs, changes)

    async def close(self) -> None:
        """Stop what is under way; the host then has what it had."""
        if self._taking is not None:
            self._taking.cancel()
            await asyncio.wait([self._taking])
        if self._kept is not None:
            self._kept.release()
