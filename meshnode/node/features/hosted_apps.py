"""Runs the releases that are meant for this host.

Each task names its release, so this host need not switch at the same moment as any other. It only holds the workers
of the current releases, and advertises their programs. Those of any other retained release start on demand.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from consensus.machines.releases import Code, Release
from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import AppError, UnknownMethod
from meshnode.evaluation.promoted_state import promotion_of
from meshnode.mesh import Mesh
from meshnode.node.features.code_pools import START_WAIT_S, CodePools
from meshnode.node.features.run_workers import app_environment
from meshnode.programs.tasks.run_code import OWN_FILES, RunCode
from meshnode.shipping.disk_cache import run_to_completion
from meshnode.shipping.project_cache import ProjectCache
from meshnode.shipping.versions import Versions
from meshnode.workers.deploy import build_check
from meshnode.workers.deploy.app_store import AppStore
from meshnode.workers.deploy.archives import Archives
from meshnode.workers.deploy.messages import DEFAULT_APP, OWN_APP, Hosted
from meshnode.workers.pool import WorkerPool
from meshnode.workers.process_host import Interpreter, ProcessHost
from meshnode.workers.started import Workers

log = get_logger("meshnode.deploy")

RETRY_S = 2.0
MAX_RETRY_S = 60.0
STARTING_WAIT_S = 0.5  # then a call of a current release goes to a host that has started it
OTHER_VERSION = "this host does not have the version of the app that the run started with; start a new run"


@dataclass(eq=False)
class _Holder:
    """Keeps the workers of a release running. attempted: set once they have first started, or failed to."""

    release: Release
    workers: Workers | None
    task: asyncio.Task[None] = field(init=False)
    attempted: asyncio.Event = field(default_factory=asyncio.Event)
    problem: str = ""


class HostedApps:
    """The apps of a host that accepts them. has_own: it runs the app in its settings while it has no unnamed release.

    start(host, stack): starts workers, which the stack stops. on_change(): called when `serving` has changed.
    environment: for all workers.
    """

    def __init__(
        self,
        mesh: Mesh,
        store: AppStore,
        archives: Archives,
        pools: CodePools,
        start: Callable[[ProcessHost, AsyncExitStack], Awaitable[Workers]],
        on_change: Callable[[], None],
        *,
        has_own: bool,
    ) -> None:
        self.environment: Mapping[str, str] = {}
        self.store = store
        self.serving: list[Workers] = []  # those of the current apps that have started
        self.main: Workers | None = None  # the unnamed app's, which has the host's ecosystems; first in `serving`
        self.knows_states = asyncio.Event()  # set once the shared state has synced
        self._mesh = mesh
        self._archives = archives
        self._pools = pools
        self._start_pool = start
        self._on_change = on_change
        self._has_own = has_own
        self._holders: dict[Code, _Holder] = {}

    # The current apps.

    def assign(self, releases: Iterable[Release]) -> None:
        """Run these releases from now on, of which the first unnamed one is the main app."""
        wanted = sorted((one for one in releases if self.can_load(one.code)), key=lambda one: bool(one.name))
        if self._has_own and all(one.name for one in wanted):
            wanted.insert(0, OWN_APP)
        before = self._holders
        self._holders = {}
        for release in wanted:
            holder = self._holders.get(release.code) or before.pop(release.code, None) or self._new_holder(release)
            holder.release = release
            self._holders[release.code] = holder
        for holder in before.values():
            holder.task.cancel()
        self._changed()

    async def attempted(self) -> None:
        """Wait a limited time until each current app has started or failed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(START_WAIT_S):
                for holder in list(self._holders.values()):
                    await holder.attempted.wait()

    async def reload(self) -> None:
        """Load each current app again from its folder. Raises AppError."""
        for code, holder in list(self._holders.items()):
            if holder.workers is not None:
                await holder.workers.pool.reload()
                continue
            holder.task.cancel()
            again = self._holders[code] = self._new_holder(holder.release)
            await again.attempted.wait()
            if again.problem:
                raise AppError(again.problem)

    def loaded(self, release: Release) -> Release | None:
        """Return a current release with the facts of its workers, or None while they start."""
        holder = self._holders.get(release.code)
        if holder is not None and not holder.attempted.is_set():
            return None
        return release if holder is None or holder.workers is None else described(release, holder.workers)

    def describe(self) -> list[Hosted]:
        """Return the state of each current app."""
        found = []
        for code, holder in self._holders.items():
            if holder.workers is None:
                found.append(Hosted(holder.release.name, code, frozenset(), holder.problem))
                continue
            pool = holder.workers.pool
            errors = pool.unbuilt.errors()
            trouble = [f"no worker is running; the last one {pool.trouble}"] if pool.trouble else []
            working = frozenset[str]() if trouble else pool.programs().difference(errors)
            found.append(
                Hosted(holder.release.name, code, working, hide_in_text("; ".join([*trouble, *errors.values()])))
            )
        return found

    def with_tool(self, name: str) -> Workers | None:
        """Return the first of the current apps that has a tool."""
        return next((one for one in self.serving if name in one.pool.tools()), None)

    @property
    def digests(self) -> set[str]:
        """The files that workers use, or are about to."""
        return {code.files for code in (*self._holders, *self._pools.keys) if isinstance(code, Code)}

    async def close(self) -> None:
        """Let go of all workers, which their pools then stop."""
        tasks = [holder.task for holder in self._holders.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _new_holder(self, release: Release) -> _Holder:
        holder = _Holder(release, self._pools.running(release.code))
        holder.task = asyncio.create_task(self._keep_running(holder), name=f"release {release.number}")
        holder.task.add_done_callback(lambda _: holder.attempted.set())
        return holder

    async def _keep_running(self, holder: _Holder) -> None:
        delay_s = RETRY_S
        while True:
            try:
                async with self.hold(holder.release) as workers:
                    holder.workers = workers
                    holder.problem = ""
                    holder.attempted.set()
                    self._changed()
                    if not holder.release.skip_build:
                        await self._warm_up(workers.pool)
                    await asyncio.Future()
            except Exception as error:  # also an unexpected one, so that `health` reports it
                holder.workers = None
                holder.problem = _problem(holder.release, error)
                holder.attempted.set()
                log.warning(holder.problem)
            if holder.release is OWN_APP:
                return  # it waits for a push or a reload
            await asyncio.sleep(delay_s)
            delay_s = backoff_delay(delay_s, MAX_RETRY_S)

    async def _warm_up(self, pool: WorkerPool) -> None:
        """Build the programs before their first call, so that the pool reports those that cannot serve."""
        await self.knows_states.wait()
        state = self._mesh.state
        for program in build_check.plain_programs(pool):
            await build_check.build_error(pool, program, promotion_of(state, None, program).state)

    def _changed(self) -> None:
        holders = list(self._holders.values())
        self.serving = [holder.workers for holder in holders if holder.workers is not None]
        self.main = holders[0].workers if holders and not holders[0].release.name else None
        self._on_change()

    # Workers.

    def can_load(self, code: Code) -> bool:
        """Return whether this host knows which app to load from these files."""
        if code == OWN_APP.code:
            return self._has_own
        return bool(self.store.location_of(code))

    def hold(self, release: Release, source: str = "") -> AbstractAsyncContextManager[Workers]:
        """Keep the workers of a release running; see `CodePools.hold`. source: a node that has its files."""
        return self._pools.hold(release.code, partial(self._start, release, source))

    def use(self, release: Release) -> AbstractAsyncContextManager[Workers]:
        """Provide the workers of a release for a task; see `CodePools.use`. Raises UnknownMethod."""
        me = self._mesh.me
        is_meant = release.code in self._holders or not release.number or release.is_for(me.name, me.tags)
        if not (is_meant and self.can_load(release.code)):
            raise UnknownMethod(f"release {release.number} is not for this host" if release.number else OTHER_VERSION)
        wait_s = STARTING_WAIT_S if release.code in self._holders else START_WAIT_S
        return self._pools.use(release.code, partial(self._start, release, ""), wait_s=wait_s)

    def use_current(self, program: str) -> AbstractAsyncContextManager[Workers] | None:
        """Provide the workers of the current app that has a program, if any."""
        for holder in self._holders.values():
            if holder.workers is not None and program in holder.workers.pool.programs():
                return self.use(holder.release)
        return None

    def use_unreleased(self, code: RunCode) -> AbstractAsyncContextManager[Workers]:
        """Provide the workers of a run that started while its program had no release. Raises UnknownMethod."""
        known = [*(one.release for one in self._holders.values()), *reversed([*self._mesh.state.machine.releases])]
        for release in known:
            if not release.name and release.code.files in code.deployed:
                return self.use(release)
        for digest in code.deployed:
            earlier = Code(digest, fallback=DEFAULT_APP, installs=False)
            if self.store.find(earlier) is not None:
                return self.use(Release(earlier))
        if OWN_FILES in code.deployed and self._mesh.me.node_id in code.hosts:
            return self._use_replaced_own(code)
        raise UnknownMethod(OTHER_VERSION)

    @asynccontextmanager
    async def _use_replaced_own(self, code: RunCode) -> AsyncIterator[Workers]:
        async with self.use(OWN_APP) as workers:
            if "" not in code.versions and not set(workers.pool.versions) <= set(code.versions):
                raise UnknownMethod(OTHER_VERSION)  # the files were edited in place
            yield workers

    async def _start(self, release: Release, source: str, stack: AsyncExitStack) -> Workers:
        code = release.code
        location = self.store.location_of(code)
        installed = None
        if code == OWN_APP.code:
            path = [one for one in sys.path if one and not Path(one).is_relative_to(self.store.root)]
            host = ProcessHost(location, self.environment, interpreter=Interpreter(path=path))
        elif code.installs:
            folder = await self._folder_of(code, source)
            earlier = Versions(release.requirements, release.packages) if release.packages else None
            cache = ProjectCache(self.store.root / "cache")
            installed = await stack.enter_async_context(
                app_environment(cache, folder, RunCode(location).script, earlier)
            )
            variables = {**self.environment, **installed.variables}
            host = ProcessHost(location, variables, folder=folder, interpreter=Interpreter(installed.python, path=[]))
        else:
            host = ProcessHost(location, self.environment, folder=await self._folder_of(code, source))
        workers = await self._start_pool(host, stack)
        workers.installed = installed
        return workers

    async def _folder_of(self, code: Code, source: str) -> Path:
        if (folder := self.store.find(code)) is not None:
            return folder
        files = await self._archives.files(code.files, source)
        return await run_to_completion(partial(self.store.check_out, code.files, files))


def described(release: Release, workers: Workers) -> Release:
    """Return a release with the facts of its workers."""
    pool = workers.pool
    timeouts_s = {name: one.timeout_s for name, one in pool.time_limits.items() if one.timeout_s is not None}
    release = replace(release, programs=tuple(sorted(pool.programs())), version=pool.version, timeouts_s=timeouts_s)
    if workers.installed is None or not workers.installed.is_declared:
        return release
    versions = workers.installed.versions
    return replace(release, requirements=versions.requirements, packages=versions.packages)


def _problem(release: Release, error: Exception) -> str:
    if release is OWN_APP:
        return hide_in_text(f"no app runs here yet; deploy one with `meshnode app push` ({error})")
    which = f"release {release.number}" if release.number else "the pushed app"
    return hide_in_text(f"{which} does not run here: {error}")
