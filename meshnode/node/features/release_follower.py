"""Makes a node converge on the releases in the shared state: it runs its own, and a server keeps the files of all."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress

from consensus.machines import formats
from consensus.machines.releases import Release, Switch
from meshnode.cluster.absent_servers import is_disposable
from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger
from meshnode.errors import MeshError
from meshnode.mesh import Caller, Mesh
from meshnode.node.features.hosted_apps import HostedApps
from meshnode.node.features.release_builds import ReleaseBuilds
from meshnode.workers.deploy import earlier_apps, rules
from meshnode.workers.deploy.archives import Archives, pack_archive
from meshnode.workers.deploy.messages import BuildRelease, ListHosted, Settle

log = get_logger("meshnode.deploy")

RETRY_S = 0.25
MAX_ADOPTION_RETRY_S = 5.0
MAX_RETRY_S = 60.0  # for files that no node has
SYNC_S = 60.0


class ReleaseFollower:
    """hosted: None if the node runs no releases. offered(): its programs.

    A host starts with the releases that it ran last. It keeps each until the mesh has adopted it, or knows better.
    """

    def __init__(
        self, mesh: Mesh, archives: Archives, hosted: HostedApps | None, offered: Callable[[], Iterable[str]]
    ) -> None:
        self._mesh = mesh
        self._archives = archives
        self._hosted = hosted
        self._offered = offered
        self._builds = None if hosted is None else ReleaseBuilds(mesh, hosted, archives)
        local = [] if hosted is None else hosted.store.releases
        self._unknown = [one for one in local if one.is_current]
        self._previous = next((one for one in local if not one.is_current), None)
        self._revision: int | None = None
        self._changed = asyncio.Event()
        mesh.serve(BuildRelease, (lambda _message, _caller: None) if self._builds is None else self._builds.build)
        mesh.serve(ListHosted, lambda _message, _caller: [] if hosted is None else hosted.describe())
        mesh.serve(Settle, self._settle)

    async def start(self) -> None:
        """Start the apps that this host ran last. The shared state is not known yet."""
        if self._hosted is not None:
            self._hosted.assign(self._unknown)
            await self._hosted.attempted()

    async def run(self) -> None:
        """Follow the releases until cancelled."""
        state = self._mesh.state
        stop = state.listen(self._note)
        delay_s = RETRY_S
        try:
            while True:
                while not state.freshness.is_synced:
                    try:
                        await state.synced(SYNC_S)
                    except MeshError:
                        await asyncio.sleep(RETRY_S)
                self._changed.clear()
                is_done = await self._converge()
                longest_s = MAX_ADOPTION_RETRY_S if self._unknown else MAX_RETRY_S
                delay_s = RETRY_S if is_done else backoff_delay(delay_s, longest_s)
                with suppress(TimeoutError):
                    async with asyncio.timeout(None if is_done else delay_s):
                        await self._changed.wait()
        finally:
            stop()

    async def close(self) -> None:
        """Let go of all workers."""
        if self._builds is not None and self._hosted is not None:
            await self._builds.close()
            await self._hosted.close()

    def _note(self, changes: object) -> None:
        state = self._mesh.state
        if state.freshness.is_synced and (not changes or state.machine.releases.revision != self._revision):
            self._assign()
            self._changed.set()

    async def _settle(self, message: Settle, _: Caller) -> list[str]:
        with suppress(MeshError):
            await self._mesh.state.reach(message.after)
        if self._builds is not None:
            self._builds.let_go(message.built)
            self._changed.set()  # to delete the files of earlier pushes that failed
        return list(self._offered())

    def _assign(self) -> None:
        self._revision = self._mesh.state.machine.releases.revision
        if (hosted := self._hosted) is not None:
            self._unknown = [one for one in self._unknown if hosted.loaded(one) is None or self._adoption(one)]
            hosted.assign([*self._own_releases(), *self._unknown])
            hosted.knows_states.set()

    def _own_releases(self) -> list[Release]:
        me = self._mesh.me
        return [one for one in self._mesh.state.machine.releases.current() if one.is_for(me.name, me.tags)]

    async def _converge(self) -> bool:
        """Return False if something must be tried again."""
        self._assign()
        try:
            for release in self._unknown:
                await self._adopt(release)
            if self._unknown:
                return False
            if self._hosted is not None:
                await asyncio.to_thread(self._hosted.store.save, self._own_releases())
            await self._prune()
        except (MeshError, OSError) as error:
            log.warning("cannot record this host's apps yet", error=str(error))
            return False
        digests = {one.code.files for one in self._mesh.state.machine.releases}
        return is_disposable(self._mesh.me) or await self._archives.fetch_missing(digests)

    def _adoption(self, release: Release) -> Switch | None:
        loaded = None if self._hosted is None else self._hosted.loaded(release)
        if loaded is None:
            return None
        return rules.adoption(self._mesh.state.machine, loaded, self._previous, self._mesh.me.name)

    async def _adopt(self, release: Release) -> None:
        """Propose an app of this host as a release, once no member is left that could not read it."""
        assert self._hosted is not None, "it has the app"
        if any(one.format < formats.RELEASES for one in self._mesh.members() if one.state in ("alive", "suspect")):
            return
        for one in filter(None, (release, self._previous)):
            folder = earlier_apps.folder_of(self._hosted.store.root, one.code.files)
            if folder is not None and not self._archives.has(one.code.files):
                files = await asyncio.to_thread(earlier_apps.read_files, folder)
                await self._archives.store(one.code.files, pack_archive(files))
        await self._mesh.state.barrier("linearizable")
        if (command := self._adoption(release)) is not None:
            with suppress(MeshError):  # another host was faster, or a voter that is down is not upgraded yet
                await self._mesh.state.propose(command)
                log.info("this host's app has become a release", files=release.code.files)

    async def _prune(self) -> None:
        needed = {one.code.files for one in self._mesh.state.machine.releases}
        if self._hosted is not None and self._builds is not None:
            needed |= self._hosted.digests | self._builds.digests
            self._hosted.store.discard_except(needed)
        self._archives.delete_except(needed)
        if self._hosted is not None:
            await asyncio.to_thread(self._hosted.store.delete_discarded)
