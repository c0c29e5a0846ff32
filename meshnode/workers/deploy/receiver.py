"""Receives pushed apps, if enabled, and activates them only if their programs build.

    write a new folder -> build its programs -> new workers load it -> update state.json -> old workers drain -> prune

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
from consensus.machines.runs import UNFINISHED
from meshnode.core.host.setup_advice import start_with
from meshnode.errors import ConfigError, InvalidInput, MeshError, Overloaded
from meshnode.mesh import Caller, Mesh, Request
from meshnode.shipping.bundle import File
from meshnode.workers.deploy.app_store import AppStore, Deployment, FileChanges
from meshnode.workers.deploy.reload import Reloaded

if TYPE_CHECKING:
    from meshnode.core.config.node import Config


log = structlog.get_logger("meshnode.deploy")

#: What a host without the setting `app` loads from a pushed folder.
DEFAULT_APP = "app:app"


class DeployStatus(msgspec.Struct, array_like=True, frozen=True):
    """A host's deployment status. digests: its unmodified files by path. previous: the rollback target.

    uses_default: it has no app of its own, and loads `DEFAULT_APP`.
    """

    accepts: bool
    digests: dict[str, bytes] = {}
    current: Deployment | None = None
    previous: Deployment | None = None
    uses_default: bool = False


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
    skip_build: bool = False  # only load the app


class RollBackApp(Request[DeployResult], array_like=True, frozen=True):
    """Request to roll back to the previous app."""

    command: ClassVar[str] = "mesh.app.back"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[type[DeployResult]] = DeployResult


def not_accepting() -> InvalidInput:
    """Return the error for a push to a host that accepts none."""
    return InvalidInput(f"this host accepts no apps; {start_with('--accept-apps DIR')} to allow it")


def open_app_store(config: Config, location: str | None = DEFAULT_APP) -> AppStore | None:
    """Open the app store, or return None if pushes are disabled. location: of the node's app. Raises ConfigError."""
    if config.accept_apps is None:
        return None
    if config.key_file is None or config.insecure:
        raise ConfigError(
            "accept_apps: requires a mesh with a key, or anyone could run code here; see `meshnode keygen`"
        )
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
    ) -> None:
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

    async def _status(self, message: GetDeployStatus, _: Caller) -> DeployStatus:
        if self._store is None:
            return DeployStatus(False)
        files = await asyncio.to_thread(self._store.files) if message.files else []
        state = self._store.state
        digests = {one.path: one.digest for one in files}
        return DeployStatus(True, digests, state.current, state.previous, self._uses_default)

    async def _deploy(self, message: DeployApp, caller: Caller) -> DeployResult:
        store = self._accepting()
        sender = next((one.name for one in self._mesh.members() if one.node_id == caller.peer), caller.peer)

        async def take() -> DeployResult:
            deployment, changes = await asyncio.to_thread(store.write, message.files, sender)
            return await self._run(store, deployment, changes, None if message.skip_build else self._check)

        return await self._run_exclusive(take())

    async def _roll_back(self, _: RollBackApp, __: Caller) -> DeployResult:
        store = self._accepting()
        previous = store.state.previous
        if previous is None and store.state.current is None:
            raise InvalidInput("this host has no earlier app to roll back to")

        async def back() -> DeployResult:
            changes = await asyncio.to_thread(store.changes_to, previous)
            return await self._run(store, previous, changes)

        return await self._run_exclusive(back())

    def _accepting(self) -> AppStore:
        if self._store is None:
            raise not_accepting()
        if self._deploying is not None:
            raise Overloaded("this host is already deploying another app", retry_after_s=5.0)
        return self._store

    async def _run_exclusive(self, work: Any) -> DeployResult:
        """Run a deployment to completion, even if the caller disconnects."""
        self._deploying = asyncio.get_running_loop().create_task(work)
        self._deploying.add_done_callback(self._done)
        return await asyncio.shield(self._deploying)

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
