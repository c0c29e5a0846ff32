"""Receives pushed apps, if enabled, and activates them only if their programs build.

    write a new folder -> build its programs -> new workers load it -> update state.json -> old workers drain -> prune

A crash before the update leaves the old app active. Concurrent pushes are rejected. See also `catch_up`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from channels.transport import ChannelName
from consensus.machines.runs import UNFINISHED
from meshnode.core.host.setup_advice import start_with
from meshnode.core.logs import get_logger
from meshnode.errors import ConfigError, InvalidInput, MeshError, Overloaded
from meshnode.mesh import Caller, Mesh, Request
from meshnode.shipping.bundle import File
from meshnode.workers.deploy.app_store import AppStore, Deployment, FileChanges, Push
from meshnode.workers.deploy.reload import TIMEOUT_S, Reloaded

if TYPE_CHECKING:
    from meshnode.core.config.node import Config


log = get_logger("meshnode.deploy")

#: What a host without the setting `app` loads from a pushed folder.
DEFAULT_APP = "app:app"


class DeployStatus(msgspec.Struct, array_like=True, frozen=True):
    """A host's deployment status. digests: its unmodified files by path. previous: the rollback target.

    uses_default: it has no app of its own, and loads `DEFAULT_APP`. serial, pushes: see `PushLog`.
    """

    accepts: bool
    digests: dict[str, bytes] = {}
    current: Deployment | None = None
    previous: Deployment | None = None
    uses_default: bool = False
    serial: int = 0
    pushes: list[Push] = []
    is_deploying: bool = False


class GetDeployStatus(Request[DeployStatus], array_like=True, frozen=True):
    """Request for a host's deployment status."""

    command: ClassVar[str] = "mesh.app.held"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[type[DeployStatus]] = DeployStatus

    files: bool = False  # include file digests


class DeployResult(msgspec.Struct, array_like=True, frozen=True):
    """The result of a push or rollback, with the app version that the workers loaded."""

    version: str
    programs: list[str]
    changes: FileChanges = FileChanges()


class DeployApp(Request[DeployResult], array_like=True, frozen=True):
    """Request to deploy an app. Fails with InvalidInput, TooLarge, Overloaded, or AppError if it does not build."""

    command: ClassVar[str] = "mesh.app.take"
    channel: ClassVar[ChannelName] = "inference"  # the channel for large messages
    reply: ClassVar[type[DeployResult]] = DeployResult

    files: list[File]
    skip_build: bool  # only load the app
    push: Push


class RollBackApp(Request[DeployResult], array_like=True, frozen=True):
    """Request to roll back to the previous app."""

    command: ClassVar[str] = "mesh.app.back"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[type[DeployResult]] = DeployResult

    push: Push


class FetchApp(Request[list[File]], array_like=True, frozen=True):
    """Request for the files of a pushed app. Fails with InvalidInput if the host no longer has them."""

    command: ClassVar[str] = "mesh.app.fetch"
    reply: ClassVar[Any] = list[File]

    digest: str


def not_accepting() -> InvalidInput:
    """Return the error for a push to a host that accepts none."""
    return InvalidInput(f"this host accepts no apps; {start_with('--accept-apps DIR')} to allow it")


def open_app_store(config: Config, location: str | None = DEFAULT_APP) -> AppStore | None:
    """Open the app store, or return None if pushes are disabled. location: of the node's app. Raises ConfigError."""
    if config.accept_apps is None:
        return None
    if config.insecure:
        raise ConfigError("accept_apps: requires a mesh with a key, or anyone could run code here; drop --insecure")
    if config.app is not None and (config.app.startswith("/") or ".." in config.app):
        raise ConfigError('accept_apps: set which app to load, relative to the pushed folder: app = "app:app"')
    if config.role != "node" or config.workers < 1:
        raise ConfigError("accept_apps: this node runs no programs; it needs the role node, and workers")
    store = AppStore(config.accept_apps)  # also checks the directory for a host that takes only jobs and shipped runs
    return None if config.app is None and location != DEFAULT_APP else store


class AppReceiver:
    """Handles deployment requests.

    load(folder): reloads the workers from that folder; None is the host's own app, or none at all.
    in_use(): the folders that workers still run from. check(folder): raises unless its programs build.
    unload(): stops offering programs until the next load. problem: why it has done that.
    """

    def __init__(
        self,
        mesh: Mesh,
        store: AppStore | None,
        load: Callable[[Path | None], Awaitable[Reloaded]],
        in_use: Callable[[], Collection[Path]],
        check: Callable[[Path], Awaitable[None]],
        *,
        uses_default: bool = False,
        unload: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0),
    ) -> None:
        self._unload = unload
        self.problem = ""
        self._catching_up: tuple[int, asyncio.Task[DeployResult]] | None = None  # the latest, with its serial number
        self._uses_default = uses_default
        self._mesh = mesh
        self._store = store
        self._load = load
        self._in_use = in_use
        self._check = check
        self._deploying: asyncio.Task[DeployResult] | None = None

    def serve(self) -> None:
        """Register the handlers. Raises ConfigError if another node uses the same directory."""
        if self._store is not None:
            try:
                self._store.lock()
            except ConfigError:
                if not self._uses_default or self._store.folder is not None:
                    raise
                self._store = None  # hosts that run only jobs may share a directory
        self._mesh.serve(GetDeployStatus, self._status)
        self._mesh.serve(DeployApp, self._deploy)
        self._mesh.serve(RollBackApp, self._roll_back)
        self._mesh.serve(FetchApp, self._fetch)

    def is_idle(self) -> bool:
        """Return whether this host accepts pushes, and is not deploying one."""
        return self._store is not None and self._deploying is None

    def has_missed(self, push: Push) -> bool:
        """Return whether a peer's push was for this host too, and is later than all that have reached it."""
        if (store := self._store) is None:
            return False
        # A host that no push has reached keeps its own app, unless it already accepted apps at the time.
        since = store.created if store.state.current is None else store.state.current.at
        return (
            push.serial > (store.log.serial or since * 1e6)
            and (push.tags or {}).items() <= self._mesh.me.tags.items()
            and (push.has_default or not self._uses_default)
        )

    async def fall_behind(self, push: Push) -> None:
        """Stop serving an app that a missed push has replaced."""
        if self._store is not None and push.digest != self._store.digest and not self.problem:
            self.problem = "this host missed an app push, and serves no program until it has caught up"
            log.warning(self.problem)
            await self._unload()

    async def catch_up(self, peer: str, push: Push) -> None:
        """Apply a missed push with a peer's files. Raises AppError if they do not build, or another MeshError."""
        store = self._accepting()

        async def take() -> DeployResult:
            try:
                if push.digest == store.digest and not self.problem:  # such as a push and its rollback
                    result = DeployResult(self._mesh.me.app, sorted(self._mesh.me.programs))
                elif not push.digest:
                    result = await self._run(store, None, FileChanges())
                else:
                    files = await self._mesh.request(peer, FetchApp(push.digest), timeout_s=TIMEOUT_S)
                    result = await self._take(store, files, peer, push.skip_build)
            except MeshError as error:
                self.problem = f"this host missed an app push, and cannot catch up: {error}; fix that, and push again"
                await self._unload()
                raise
            await self._record(store, push, is_applied=True)
            return result

        if self.has_missed(push):
            self._catching_up = push.serial, (task := self._start(take()))
            await asyncio.shield(task)

    async def _fetch(self, message: FetchApp, _: Caller) -> list[File]:
        if self._store is None:
            raise not_accepting()
        return await asyncio.to_thread(self._store.content, message.digest)

    async def _status(self, message: GetDeployStatus, _: Caller) -> DeployStatus:
        if self._store is None:
            return DeployStatus(False)
        files = await asyncio.to_thread(self._store.files) if message.files else []
        state, pushed, is_deploying = self._store.state, self._store.log, self._deploying is not None
        digests = {one.path: one.digest for one in files}
        return DeployStatus(
            True, digests, state.current, state.previous, self._uses_default, pushed.serial, pushed.pushes, is_deploying
        )

    async def _deploy(self, message: DeployApp, caller: Caller) -> DeployResult:
        return await self._apply(
            message, lambda store: self._take(store, message.files, caller.peer, message.skip_build)
        )

    async def _take(self, store: AppStore, files: list[File], peer: str, skip_build: bool) -> DeployResult:
        sender = next((one.name for one in self._mesh.members() if one.node_id == peer), peer)
        deployment, changes = await asyncio.to_thread(store.write, files, sender)
        return await self._run(store, deployment, changes, None if skip_build else self._check)

    async def _roll_back(self, message: RollBackApp, _: Caller) -> DeployResult:
        async def back(store: AppStore) -> DeployResult:
            previous = store.state.previous
            if previous is None and store.state.current is None:
                raise InvalidInput("this host has no earlier app to roll back to")
            changes = await asyncio.to_thread(store.changes_to, previous)
            return await self._run(store, previous, changes)

        return await self._apply(message, back)

    async def _apply(
        self, message: DeployApp | RollBackApp, work: Callable[[AppStore], Awaitable[DeployResult]]
    ) -> DeployResult:
        """Run a push or rollback to completion, even if the caller disconnects."""
        push = message.push
        if self._catching_up is not None:
            serial, task = self._catching_up
            with suppress(MeshError):
                result = await asyncio.shield(task)
                if serial == push.serial:  # a faster peer has passed it on
                    return result
        store = self._accepting()
        undone = store.state.current if isinstance(message, RollBackApp) else None

        async def run() -> DeployResult:
            try:
                result = await work(store)
            except MeshError:
                if not self.problem:
                    await self._record(store, push, is_applied=False)  # its sender reports that, so it is not missed
                raise
            await self._record(store, push, is_applied=True, undone=undone)
            return result

        return await asyncio.shield(self._start(run()))

    async def _record(self, store: AppStore, push: Push, *, is_applied: bool, undone: Deployment | None = None) -> None:
        try:
            await asyncio.to_thread(store.record, push, is_applied=is_applied, undone=undone)
        except MeshError as error:
            log.warning("cannot store the list of app pushes", error=str(error))

    def _accepting(self) -> AppStore:
        if self._store is None:
            raise not_accepting()
        if self._deploying is not None:
            raise Overloaded("this host is already deploying another app", retry_after_s=5.0)
        return self._store

    def _start(self, work: Coroutine[Any, Any, DeployResult]) -> asyncio.Task[DeployResult]:
        self._deploying = asyncio.get_running_loop().create_task(work)
        self._deploying.add_done_callback(self._done)
        return self._deploying

    def _done(self, taking: asyncio.Task[DeployResult]) -> None:
        self._deploying = None
        if not taking.cancelled() and (error := taking.exception()) is not None:
            log.warning("app deployment failed", error=str(error))

    async def _run(
        self,
        store: AppStore,
        deployment: Deployment | None,
        changes: FileChanges,
        check: Callable[[Path], Awaitable[None]] | None = None,
    ) -> DeployResult:
        before, folder = store.folder, None if deployment is None else store.root / deployment.folder
        try:
            if check is not None and folder is not None:
                await check(folder)
            reloaded = await self._load(folder)
            try:
                await asyncio.to_thread(store.switch, deployment, self._resumable_runs())
            except MeshError:
                await self._load(before)
                raise
        finally:
            await asyncio.to_thread(store.prune, self._in_use())
        self.problem = ""
        log.info(
            "app deployed",
            sender=deployment and deployment.sender,
            version=reloaded.version,
            folder=folder and folder.name,
        )
        return DeployResult(reloaded.version, reloaded.programs, changes)

    def _resumable_runs(self) -> list[str]:
        return [one.run_id for one in self._mesh.state.machine.runs if one.status in (*UNFINISHED, "failed")]

    async def close(self) -> None:
        """Cancel any deployment in progress and unlock the store."""
        if self._deploying is not None:
            self._deploying.cancel()
            await asyncio.wait([self._deploying])
        if self._store is not None:
            self._store.release()
