"""Serves `RunTask`, `CallTool` and `Reload` from the local workers, and advertises their capacity."""

from __future__ import annotations

import asyncio
import math
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext, suppress
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from meshnode.core.host.setup_advice import start_with
from meshnode.core.logs import get_logger, is_new_warning
from meshnode.core.text.redaction import hide_in_text
from meshnode.core.text.suggestions import did_you_mean
from meshnode.core.tracing import SpanRecorder, await_within, within
from meshnode.errors import AppError, Closed, InvalidInput, MeshError, NoWorker, UnknownMethod, Unreachable
from meshnode.evaluation.promoted_state import promotion_of
from meshnode.evaluation.scheduler.messages import HasDelayedTasks, RunTask, TaskReply
from meshnode.jobs.replay.worker_gateway import WorkerGateways
from meshnode.jobs.workspace import worker_variables
from meshnode.mesh import Caller, Mesh, State
from meshnode.models.limits.run_budget import note_budget
from meshnode.models.service import Models
from meshnode.models.worker_socket import SOCKET_VARIABLE
from meshnode.node.features.hosted_apps import HostedApps
from meshnode.node.features.job_client import is_in_job
from meshnode.node.features.release_follower import ReleaseFollower
from meshnode.node.features.run_workers import RunWorkers
from meshnode.node.features.script_check import ScriptCheck
from meshnode.programs.app import App
from meshnode.programs.roles import Group
from meshnode.programs.script_state import TOOLS
from meshnode.programs.state_validation import split_model
from meshnode.programs.tasks.lanes import lane_suffix
from meshnode.programs.tasks.model_requests import task_requests
from meshnode.programs.tasks.observation import applying_cache_option
from meshnode.programs.tasks.run_context import split_payer
from meshnode.programs.tasks.tool_calls import ToolRouter
from meshnode.state.notify_workers import VariablePusher
from meshnode.usage import Tally, Use
from meshnode.workers.deploy.app_store import open_app_store
from meshnode.workers.deploy.archives import Archives
from meshnode.workers.deploy.messages import OWN_APP, ListUnbuilt
from meshnode.workers.deploy.pinning import release_of_task
from meshnode.workers.deploy.reload import Reload, Reloaded
from meshnode.workers.pool import Limits, ThreadPool, WorkerPool
from meshnode.workers.process_host import ProcessHost
from meshnode.workers.protocol import Task
from meshnode.workers.started import Workers

if TYPE_CHECKING:
    from meshnode.cluster.security.keyring import KeyRing
    from meshnode.core.config.node import Config

log = get_logger("meshnode.tasks")


class TaskService:
    """Owns a node's worker pools. A client starts that of its app lazily, when it first runs a task itself.

    script_app: the app, if a script has passed it, and so may change its globals. Any other app of a host that accepts
    apps is one of its `HostedApps`, so that a release can replace it.
    """

    def __init__(
        self, app: App | None, config: Config, mesh: Mesh, spans: SpanRecorder | None, script_app: App | None = None
    ) -> None:
        store = open_app_store(config)
        if store is not None and not store.lock():
            store = None
        if store is not None:
            app = script_app
        self._app = app
        self._config = config
        self._spans = spans
        self._load: Callable[[int, int], None] | None = None
        self._offer: Callable[[Iterable[str]], None] | None = None
        self._price: Callable[[Iterable[Use]], None] = lambda _: None
        self.transferred_at: Callable[[str], float] = lambda _: -math.inf  # see `Channel.transferred_at`
        self.start_roles: Callable[[Workers], Awaitable[None]] | None = None  # of a hosted app
        self._on_version: Callable[[str], None] | None = None
        self._withdrawn = False
        self._version = ""  # the advertised app version
        # Thread workers see the current declarations; processes see those they loaded.
        self._runs_own = app is not None and (config.workers == 0 or app.location is None)
        self._offered: frozenset[str] = frozenset(app.offered) if app is not None else frozenset()
        self._advertised: list[frozenset[str]] | None = None  # the programs of each pool
        self._environment: Mapping[str, str] = {}
        self._tools = ToolRouter(mesh, self.call_tool)
        self._run_workers = RunWorkers(config, mesh, self._start_beside)
        self._models = Tally()  # of all pools
        self._archives = Archives(mesh, [None if store is None else store.root, config.data_dir])
        self._hosted: HostedApps | None = None
        if store is not None:
            has_own = config.app is not None and script_app is None
            pools = self._run_workers.pools
            self._hosted = HostedApps(
                mesh, store, self._archives, pools, self._start_hosted, self._apps_changed, has_own=has_own
            )
        self.releases = ReleaseFollower(mesh, self._archives, self._hosted, lambda: self.programs)
        self.main: Workers | None = None  # of the hosted apps
        self.mesh = mesh
        self._variables: State | None = None
        self._read_variables: Callable[[], Mapping[str, Any]] = dict
        self._pushing: VariablePusher | None = None  # pushes variables to the workers
        self._pool: WorkerPool | None = None
        self._starting: asyncio.Task[WorkerPool] | None = None
        self._resizing: asyncio.Task[None] | None = None
        self._own: asyncio.Task[WorkerPool] | None = None  # fallback thread pool
        self._pushing_beside: VariablePusher | None = None
        mesh.serve(Reload, self.reload)
        mesh.serve(ListUnbuilt, lambda _message, _caller: list(self.statistics().get("unbuilt", ())))
        mesh.serve(HasDelayedTasks, self._has_delayed_tasks)
        self._offers = config.role == "node" and app is not None and config.workers > 0
        self.workers = config.workers  # the target count
        self._script_app = script_app
        self._is_reloaded = False
        self._importer: asyncio.Task[Workers] | None = None  # a process to compare with, if the pool has only threads
        self.script_check = ScriptCheck(mesh, script_app, self._importing_pool, config.workers)

    @property
    def programs(self) -> tuple[str, ...]:
        """The programs that this node advertises, sorted."""
        return tuple(sorted(frozenset().union(*self._programs_by_pool())))

    def _programs_by_pool(self) -> list[frozenset[str]]:
        own = [self._offered] if self._offers else []
        if self._hosted is None:
            return own
        return [*own, *(one.pool.programs() for one in self._hosted.serving)]

    async def start(
        self,
        load: Callable[[int, int], None],
        environment: Mapping[str, str],
        *,
        offer: Callable[[Iterable[str]], None] | None = None,
        models: Models | None = None,
    ) -> None:
        """Start the workers, if this node offers programs. Raises AppError if the app does not load.

        load: receives (slots, busy) on each change. environment: extra variables for workers. offer: receives the
        programs when a reload changes them. models: for the workers of jobs.
        """
        self._load, self._environment, self._offer = load, environment, offer
        self._advertised = self._programs_by_pool()
        self._run_workers.environment = environment
        if is_in_job():
            self._environment = {**environment, **worker_variables(sys.argv)}
        elif self._script_app is not None:
            self._environment = {**environment, **worker_variables((), environment)}
        if models is not None:
            self._run_workers.gateways = WorkerGateways(self.mesh, models, self._extend_timeouts)
            models.job_backend = self._run_workers.gateways.backend_for
        if self._offers:
            await self._started()
        if self._hosted is not None:
            self._hosted.environment = environment
        await self.releases.start()

    def on_version(self, callback: Callable[[str], None]) -> None:
        """Register a callback for the main app's version, now and whenever that app changes."""
        self._on_version = callback
        self.advertise()

    def advertise(self) -> None:
        """Advertise the current load, and the programs and app version if they changed."""
        if self._load is None:
            return
        main = self._main_pool() if self._offers or self._hosted else None
        beside = sum(one.pool.busy for one in self._run_workers.pools.workers if one.pool is not main)
        if main is not None:
            self._load(0 if self._withdrawn else main.slots, main.taken + beside)
        elif self._config.accept_apps is not None:  # it has slots for shipped code and named apps
            self._load(0 if self._withdrawn else self.workers * self._config.worker_threads, beside)
        if self._offers and self._pool is not None:
            self._offered = self._pool.programs()
        if (programs := self._programs_by_pool()) != self._advertised and self._offer is not None:
            self._advertised = programs
            self._offer(self.programs)
        versions = [""] if main is None else main.versions  # several during a reload, none without a worker
        if self._on_version is not None and len(versions) == 1 and versions[0] != self._version:
            self._version = versions[0]
            self._on_version(self._version)

    def _main_pool(self) -> WorkerPool | None:
        """Return the pool of the app that has this node's version, ecosystems and load."""
        return self._pool if self.main is None else self.main.pool

    def _apps_changed(self) -> None:
        assert self._hosted is not None
        main = self._hosted.main
        if main is not self.main:
            self.main = main
            if self._on_version is not None:
                self._version = "" if main is None else main.pool.version
                self._on_version(self._version)
        self.advertise()

    async def reload(self, _: Reload, __: Caller) -> Reloaded:
        """Reload the apps in all workers. See `Reload` for errors."""
        if self._hosted is not None and self._hosted.describe():
            await self._hosted.reload()
        elif not self._offers or self._app is None:
            raise InvalidInput(f"this node runs no programs; {start_with('--app MODULE:ATTR --workers 1', 'one')}")
        elif self._app.location is None:
            raise InvalidInput(
                "this node's app was defined in its own process, not loaded from a file; change it there"
            )
        else:
            await (self._pool or await self._started()).reload()
            self._is_reloaded = True
        self.advertise()
        main = self._main_pool()
        return Reloaded("" if main is None else main.version, list(self.programs))

    @property
    def own_ecosystems(self) -> Mapping[str, Group]:
        """The ecosystems of `_app`, as its workers have loaded them, by name."""
        if self._pool is not None and not self._runs_own:
            return self._pool.ecosystems
        return self._app.ecosystems if self._app is not None else {}

    @property
    def needs_variables(self) -> bool:
        """Whether the app declares variables, or may have been replaced by a pushed one that does."""
        return self.main is not None or (self._app is not None and bool(self._app.variables))

    @property
    def may_resize(self) -> bool:
        """Whether the pool consists of processes and can be resized."""
        return self.main is not None or (self._offers and not self._runs_own and self._pool is not None)

    def resize(self, workers: int) -> None:
        """Resize the pool in the background."""
        self.workers = workers
        if self._resizing is None or self._resizing.done():
            self._resizing = asyncio.get_running_loop().create_task(self._resize())

    async def _resize(self) -> None:
        had = 0
        while (pool := self._main_pool()) is not None and had != self.workers:  # it may change during a reload
            had = self.workers
            try:
                await pool.resize(had)
            except Closed:
                return  # this node is leaving

    async def run(self, message: RunTask, caller: Caller, workers: Workers | None = None) -> TaskReply:
        """Run one task in the result of `workers_for`. See `RunTask` for errors."""
        if message.run_id:
            note_budget(self.mesh, message.run_id, message.has_budget)
        if message.code is not None and message.code.in_script:
            return await self._run_own_app(await self._fallback_pool(), message, caller)
        if workers is not None:
            if workers.pushing is not None:
                await workers.pushing.prepare(message.after, is_required=True)
            return await self._run_in(workers.pool, message, caller)
        # A client runs its current declarations; a node runs those it advertised.
        is_live = self._app is not None and (self._runs_own or not self._offers)
        programs = self._app.offered if self._app is not None and is_live else self._offered
        if self._app is None or message.program not in programs:
            raise self._unknown(message.program, programs)
        is_job = message.code is not None and message.code.is_job
        if is_job and self._run_workers.gateways is not None:
            with suppress(MeshError):  # only to learn of held requests
                await self._run_workers.gateways.join(split_payer(message.run_id)[0])
        try:
            pool = self._pool or await self._started()
            if not self._runs_own and is_live and self._needs_fallback_pool(message, pool):
                pool = await self._fallback_pool()
            return await self._run_own_app(pool, message, caller)
        except (AppError, UnknownMethod) as error:
            if not is_job:
                raise
            if is_new_warning(warning := f"{message.program} runs in the script's own process: {error}"):
                log.warning(warning)
        # Only threads see what the main block of the job's script has set up.
        return await self._run_own_app(await self._fallback_pool(), message, caller)

    async def workers_for(self, message: RunTask, caller: Caller) -> AbstractAsyncContextManager[Workers | None]:
        """Provide the workers for a task, or None if `_app` serves it. Raises UnknownMethod."""
        return await self._workers_beside(message, caller) or nullcontext()

    async def _workers_beside(self, message: RunTask, caller: Caller) -> AbstractAsyncContextManager[Workers] | None:
        code = message.code
        hosted = self._hosted
        if self._config.role == "client" or (code is not None and code.in_script):
            return None
        if code is not None and code.is_shipped:
            return self._run_workers.use(code, message.run_id, caller.peer)
        if hosted is not None:
            await self.mesh.state.freshness.wait()
        release = await release_of_task(self.mesh.state, message)
        if hosted is None:
            is_scripts = self._script_app is not None and caller.peer == self.mesh.me.node_id
            if release is not None and release is not OWN_APP and not is_scripts:
                raise UnknownMethod(f"{message.program!r} runs from release {release.number}, but not on this host")
            return None
        if release is not None and not (release is OWN_APP and self._app is not None):
            return hosted.use(release)
        if self._app is not None and message.program in self._app.offered:
            return None
        return hosted.use_current(message.program) if code is None else hosted.use_unreleased(code)

    async def _run_own_app(self, pool: WorkerPool, message: RunTask, caller: Caller) -> TaskReply:
        for pushing in (self._pushing, self._pushing_beside):
            if pushing is not None:
                await pushing.prepare(message.after, is_required=self.needs_variables)
        return await self._run_in(pool, message, caller)

    async def _run_in(self, pool: WorkerPool, message: RunTask, caller: Caller) -> TaskReply:
        span = None if self._spans is None else self._spans.begin(f"task {message.program}")
        task = Task(
            program=message.program,
            inputs=message.example,
            id=message.run_id,
            state=message.state,
            metric=message.metric,
            timeout_s=message.timeout_s,
            attempt=message.attempt,
            caller=caller.peer,
            session=message.session,
            variables=message.variables,
            depth=message.depth,
            mark=lane_suffix(message.lane),
            user=message.user,
            accounted=message.accounted,
            options=message.options,
            snapshots=b"" if message.code is None else message.code.snapshots,
            trace=None if span is None else {"trace": span.trace, "span": span.id},
        )
        running = asyncio.ensure_future(pool.run(task, is_batch=message.is_batch))
        asyncio.get_running_loop().call_soon(self.advertise)  # after this tick's tasks have taken their slots
        try:
            with applying_cache_option(message.run_id, message.options):
                result = await (running if span is None else await_within(span, running))
        except NoWorker as error:
            raise Unreachable(str(error)) from None  # not the task's fault: retry on another node
        finally:
            self.advertise()
        if span is not None:
            span.record_child(f"run {message.program}", result.seconds, worker=str(result.worker))
        if result.account is not None:
            self._price(result.account.uses)
        is_paid = result.is_paid or (message.code is not None and message.code.is_job)  # only its gateway knows
        return replace(result, version=pool.version_of(result.worker), is_paid=is_paid)

    def _extend_timeouts(self, run_id: str, seconds: float) -> None:
        fallback = [self._own.result()] if self._own is not None and self._own.done() else []
        for pool in (*self._pools(), *fallback):
            pool.extend_timeouts(run_id, seconds)

    def _has_delayed_tasks(self, message: HasDelayedTasks, caller: Caller) -> bool:
        is_waiting = self._run_workers.pools.is_starting or any(pool.busy > pool.slots for pool in self._pools())
        delayed_at = max(task_requests.last_wait_at, self.transferred_at(caller.peer))
        return is_waiting or time.monotonic() - delayed_at < message.within_s

    def _pools(self) -> list[WorkerPool]:
        return [*([] if self._pool is None else [self._pool]), *(one.pool for one in self._run_workers.pools.workers)]

    def _unknown(self, program: str, programs: frozenset[str]) -> UnknownMethod:
        if self._app is None and self._config.role == "client":
            return UnknownMethod(
                f"this client has no app to run it; connect(…, app=app), or {start_with('--app MODULE:ATTR', 'a node')}"
            )

        if self._hosted is not None:
            programs = programs.union(self.programs)
        known = ", ".join(sorted(programs)) if self._app or programs else "none, it was started without --app"
        hint = did_you_mean(program, programs, end=" ")
        whose = "this app" if self._config.role == "client" else "this node"
        return UnknownMethod(f"{whose} has no program {program!r}; {hint}its programs: {known}")

    def _needs_fallback_pool(self, message: RunTask, pool: WorkerPool) -> bool:
        """Whether the program, or the metric, was declared outside of the modules that worker processes load."""
        assert self._app is not None, "it has the program"
        metric = self._app.metrics.get(message.metric or "")
        is_script = (self._app.location or "").rpartition(":")[0].endswith(".py")
        return message.program not in pool.programs() or (
            getattr(metric, "__module__", None) == "__main__" and not is_script
        )

    async def _importing_pool(self) -> WorkerPool | None:
        """Return worker processes that have imported the script's app; None after a reload."""
        if self._is_reloaded or self._app is None:
            return None
        if not self._runs_own:
            return self._pool or await self._started()
        if self._importer is None:
            host = ProcessHost(self._app.location or "", self._environment)
            self._importer = asyncio.get_running_loop().create_task(self._start_workers(self._app, host, workers=1))
        return (await asyncio.shield(self._importer)).pool

    async def _fallback_pool(self) -> WorkerPool:
        """Return the fallback thread pool, for declarations that worker processes cannot import."""
        if self._own is None:
            self._own = asyncio.get_running_loop().create_task(self._open_fallback_pool())
        return await asyncio.shield(self._own)

    async def _open_fallback_pool(self) -> WorkerPool:
        assert self._app is not None, "it has the program"
        if SOCKET_VARIABLE in self._environment:
            os.environ[SOCKET_VARIABLE] = self._environment[SOCKET_VARIABLE]  # for `session.models`
        pool = ThreadPool(self._app, threads=self._config.worker_threads, on_tool_call=self._tools.route)
        await pool.start()
        if self._variables is not None:
            self._pushing_beside = VariablePusher(self._variables, self._read_variables, pool.set_variables)
        return pool

    async def call_tool(self, name: str, args: Mapping[str, Any], *, timeout_s: float = 30.0, after: int = 0) -> Any:
        """Call a local tool in a worker, which sees the writes up to `after`. See `WorkerPool.call_tool` for errors."""
        live = self._app.tools if self._app is not None else {}
        tools = self._pool.tools() if self._pool is not None and not self._runs_own else frozenset(live)
        if self._hosted is not None and name not in tools:
            if (workers := self._hosted.with_tool(name)) is not None:
                return await self._call_tool_in(workers, name, args, timeout_s, after)
            tools = tools.union(*(one.pool.tools() for one in self._hosted.serving))
        if self._app is None or name not in tools:
            known = ", ".join(sorted(tools)) if self._app or self.main else "none, it was started without --app"
            hint = did_you_mean(name, tools, end=" ")
            raise UnknownMethod(f"this node has no tool {name!r}; {hint}its tools: {known or 'none'}")
        if self._runs_own:
            live[name].check(args)  # reject invalid arguments without using a worker
        pool = self._pool or await self._started()
        pushing = self._pushing
        if not self._runs_own and await self.script_check.difference(TOOLS, is_for_call=True):
            pool = await self._fallback_pool()
            pushing = self._pushing_beside
        return await self._call_tool_in(Workers(pool, pushing), name, args, timeout_s, after)

    async def _call_tool_in(
        self, workers: Workers, name: str, args: Mapping[str, Any], timeout_s: float, after: int
    ) -> Any:
        if workers.pushing is not None:
            await workers.pushing.prepare(after, is_required=False)
        with within(self._spans, f"tool {name}"):
            return await workers.pool.call_tool(name, args, timeout_s=timeout_s)

    def decrypt_with(self, keys: KeyRing | None) -> None:
        """Set the keys that open the settings of shipped projects, and restored releases."""
        self._run_workers.keys = keys
        self._archives.keys = keys

    def price_by(self, price: Callable[[Iterable[Use]], None]) -> None:
        """Set the callback that prices a task's model usage."""
        self._price = price

    def follow(self, state: State, read: Callable[[], Mapping[str, Any]]) -> None:
        """Push the variables that `read` gives to the workers, now and after each change; later runs see them."""
        self._variables, self._read_variables = state, read
        if self._pool is not None:
            self._pushing = VariablePusher(state, read, self._pool.set_variables)
        for workers in self._run_workers.pools.workers:
            workers.pushing = VariablePusher(state, read, workers.pool.set_variables)

    def statistics(self) -> dict[str, Any]:
        """Return the pool's statistics and health; empty if there is no pool.

        trouble: why it accepts no work. problem: build errors of individual programs.
        """
        serving = [] if self._hosted is None else [one.pool for one in self._hosted.serving]
        apps = [] if self._hosted is None else self._hosted.describe()
        problems = [one.problem for one in apps if one.problem]
        if self._pool is not None:
            problems += map(hide_in_text, self._pool.unbuilt.errors().values())
        problem = "; ".join(problems)
        main = self._main_pool() or next(iter(serving), None)
        if main is None:
            return {"status": "degraded", "problem": problem} if problem else {}
        stats = main.statistics()
        stats["unbuilt"] = {
            name: hide_in_text(why) for pool in (main, *serving) for name, why in pool.unbuilt.errors().items()
        }
        status = "degraded" if main.trouble or problem or stats["given_up"] else "ok"
        return {"status": status, "trouble": main.trouble or None, "problem": problem or None, **stats}

    def models(self) -> list[dict[str, Any]]:
        """Return the cumulative model usage of this node's programs."""
        return self._models.describe()

    def withdraw(self) -> None:
        """Advertise no slots: peers send no more tasks, but keep waiting for those that run here."""
        self._withdrawn = True
        self.advertise()

    async def drain(self, timeout_s: float) -> None:
        """Stop accepting tasks and wait for the running ones."""
        await asyncio.gather(*(pool.drain(timeout_s) for pool in self._pools()))

    async def close(self) -> None:
        """Stop the workers."""
        await self.releases.close()
        await self._run_workers.pools.close()
        if self._hosted is not None:
            self._hosted.store.unlock()
        if self._run_workers.gateways is not None:
            await self._run_workers.gateways.close()
        for pushing in (self._pushing, self._pushing_beside):
            if pushing is not None:
                pushing.stop()
        if self._own is not None:
            if os.environ.get(SOCKET_VARIABLE) == self._environment.get(SOCKET_VARIABLE):
                os.environ.pop(SOCKET_VARIABLE, None)
            with suppress(MeshError):  # the startup failure was already reported
                await (await self._own).close()
        if self._importer is not None:
            with suppress(MeshError):
                await (await self._importer).close()
        for task in (self._starting, self._resizing):
            if task is not None:
                task.cancel()
                await asyncio.wait([task])
        if self._pool is not None:
            await self._pool.close()

    async def _started(self) -> WorkerPool:
        # Concurrent first tasks all wait for the same startup.
        if self._starting is None or (self._starting.done() and self._pool is None):
            self._starting = asyncio.get_running_loop().create_task(self._open())
        return await asyncio.shield(self._starting)

    async def _open(self) -> WorkerPool:
        assert self._app is not None
        workers = await self._start_workers(self._app, None)
        self._pool, self._pushing = workers.pool, workers.pushing
        return workers.pool

    def _has_callers_tools(self, pool: WorkerPool, caller_id: str) -> bool:
        """Return whether a pool's programs call the tools of their caller, and not those in their own code."""
        caller = next((one for one in self.mesh.members() if one.node_id == caller_id), None)
        if caller is not None and caller.role == "client":
            return True
        if pool is not self._main_pool():
            return False
        is_released = self.main is not None and self.main.host is not None and self.main.host.folder is not None
        if is_released and caller is not None and caller.accepts_apps:
            return caller.app == pool.version  # otherwise it has not switched yet, or has switched already
        return True

    async def route_tool(self, pool: WorkerPool | None, name: str, args: dict[str, Any], task: Task) -> Any:
        """Call a tool for a task of the app that a pool has loaded; None stands for `_app`."""
        if pool is None or self._has_callers_tools(pool, task.caller):
            return await self._tools.route(name, args, task)
        return await pool.call_tool(name, args, timeout_s=task.timeout_s)

    async def _start_hosted(self, host: ProcessHost, stack: AsyncExitStack) -> Workers:
        workers = await self._start_beside(host)
        stack.push_async_callback(workers.close)
        if self.start_roles is not None:
            await self.start_roles(workers)
        return workers

    async def _start_beside(self, host: ProcessHost) -> Workers:
        return await self._start_workers(App(), host)

    async def _start_workers(self, app: App, host: ProcessHost | None, workers: int = 0) -> Workers:
        async def on_tool_call(name: str, args: dict[str, Any], task: Task) -> Any:
            return await self.route_tool(pool, name, args, task)

        memory_mb = self._config.worker_memory_mb
        pool = WorkerPool(
            app,
            workers=workers or self.workers,
            threads=self._config.worker_threads,
            limits=Limits(memory_limit_bytes=memory_mb * 2**20 if memory_mb else None),
            on_tool_call=on_tool_call,
            on_change=self.advertise,
            host=host,
            environment=self._environment,
        )
        pool.models = self._models
        pool.unbuilt.is_logged = not _runs_own_tasks(self._config)
        pool.unbuilt.promoted = lambda name: split_model(promotion_of(self.mesh.state, None, name).state)[0]
        try:
            await pool.start()
        except BaseException:
            await pool.close()
            raise
        if self._variables is None:
            return Workers(pool, None, host)
        return Workers(pool, VariablePusher(self._variables, self._read_variables, pool.set_variables), host)


def _runs_own_tasks(config: Config) -> bool:
    """Whether the node serves only itself: a client, or a standalone node that peers cannot find."""
    return config.role == "client" or not (config.seeds or config.port or config.http)
