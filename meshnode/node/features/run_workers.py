"""Finds or starts the workers for a task that names its code: a shipped project, or an earlier version of the app."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from weakref import WeakSet

from meshnode.core.host.setup_advice import start_with
from meshnode.core.logs import get_logger
from meshnode.detached.placement import can_run_code
from meshnode.detached.shipment import open_shipment, read_any_copy
from meshnode.errors import AppError, InvalidInput, MeshError, TooLarge, UnknownMethod, Unreachable
from meshnode.jobs.parts import JobSpec
from meshnode.jobs.reader import JobReader
from meshnode.jobs.replay.worker_gateway import WorkerGateway, WorkerGateways
from meshnode.jobs.workspace import FOLDER_VARIABLE, host_variables, install_hooks, worker_variables
from meshnode.mesh import Mesh
from meshnode.models.worker_socket import WorkerSocket
from meshnode.node.features.code_pools import CodePools, Workers
from meshnode.programs.tasks.run_code import OWN_FILES, RunCode
from meshnode.shipping.project_cache import ProjectCache
from meshnode.workers.deploy.app_store import AppStore, files_of
from meshnode.workers.deploy.receiver import DEFAULT_APP
from meshnode.workers.pool import WorkerPool
from meshnode.workers.process_host import Interpreter, ProcessHost

if TYPE_CHECKING:
    from meshnode.cluster.security.keyring import KeyRing
    from meshnode.core.config.node import Config

log = get_logger("meshnode.deploy")

OTHER_VERSION = "this host does not have the version of the app that the run started with; start a new run"


class RunWorkers:
    """The workers beside a node's current app. start(host): starts a pool.

    environment: for all workers. gateways: for those of jobs. keys: the mesh's. All are set before any worker starts.
    """

    def __init__(
        self, config: Config, mesh: Mesh, store: AppStore | None, start: Callable[[ProcessHost], Awaitable[Workers]]
    ) -> None:
        self.environment: Mapping[str, str] = {}
        self.gateways: WorkerGateways | None = None
        self.keys: KeyRing | None = None
        self.pools = CodePools()
        self._config = config
        self._mesh = mesh
        self._store = store
        self._start = start
        self._hosts: WeakSet[ProcessHost] = WeakSet()  # those of earlier versions
        self._current_needed_at = -float("inf")

    def folders(self) -> set[Path]:
        """Return the pushed folders that these workers run from."""
        return {folder for host in self._hosts for folder in host.folders()}

    async def retire(self, folder: Path | None, host: ProcessHost, workers: Workers) -> None:
        """Take over the workers of an app that a push has replaced. They stop once no run needs them."""
        self._hosts.add(host)
        needed_at, self._current_needed_at = self._current_needed_at, -float("inf")
        await self.pools.adopt(_files(folder), workers, needed_at)

    def select(
        self, code: RunCode, payer: str, caller: str, folder: Path | None, current: WorkerPool | None
    ) -> AbstractAsyncContextManager[Workers] | None:
        """Return the workers for this code, or None if the node's current app serves it. Raises UnknownMethod.

        folder, current: the files and the pool of the current app. Entering raises AppError if the code cannot be
        installed or loaded, and Overloaded or Unreachable if it may be later.
        """
        if self._config.role == "client":
            return None
        if code.is_shipped:
            if self._config.accept_apps is None:
                raise UnknownMethod(f"this host runs no shipped code; {start_with('--accept-apps DIR')} to allow it")
            if code.is_job:
                return self._of_job(code, payer, caller)
            return self.pools.use((code.files, code.app), partial(self._start_shipped, code, caller, None))
        if self._store is None:
            return None
        if current is None or _files(folder) not in code.deployed:
            if (stored := self._store.find(code.deployed)) is not None:
                return self.pools.use(_files(stored), partial(self._start_earlier, stored))
            if OWN_FILES in code.deployed and self._mesh.me.node_id in code.hosts:
                return self._own_app(code)
            # A host's own files have no digest, so only the versions can be compared.
            is_comparable = OWN_FILES in (_files(folder), *code.deployed)
            if current is None or not is_comparable or current.version not in code.versions:
                raise UnknownMethod(OTHER_VERSION)
        self._current_needed_at = time.monotonic()
        return None

    @asynccontextmanager
    async def _of_job(self, code: RunCode, payer: str, caller: str) -> AsyncIterator[Workers]:
        assert self.gateways is not None
        gateway = await self.gateways.join(code.run, code.epoch)
        key = gateway, code.app, code.argv

        def start(stack: AsyncExitStack) -> Awaitable[Workers]:
            gateway.stack.push_async_callback(self.pools.discard, key)
            return self._start_shipped(code, caller, gateway, stack)

        async with gateway.task(payer), self.pools.use(key, start) as workers:
            yield workers

    @asynccontextmanager
    async def _own_app(self, code: RunCode) -> AsyncIterator[Workers]:
        async with self.pools.use(OWN_FILES, partial(self._start_earlier, None)) as workers:
            if "" not in code.versions and not set(workers.pool.versions) <= set(code.versions):
                raise UnknownMethod(OTHER_VERSION)  # the files were edited in place
            yield workers

    async def _start_earlier(self, folder: Path | None, stack: AsyncExitStack) -> Workers:
        assert self._store is not None
        path = None if folder else [one for one in sys.path if one and not Path(one).is_relative_to(self._store.root)]
        host = ProcessHost(
            self._config.app or DEFAULT_APP, self.environment, folder=folder, interpreter=Interpreter(path=path)
        )
        self._hosts.add(host)
        return await self._started(host, stack)

    async def _start_shipped(
        self, code: RunCode, caller: str, gateway: WorkerGateway | None, stack: AsyncExitStack
    ) -> Workers:
        assert self._config.accept_apps is not None
        cache = ProjectCache(self._config.accept_apps / "cache")
        variables = dict(self.environment)
        try:
            private = await stack.enter_async_context(cache.temporary_folder())
            if gateway is not None:
                job = JobReader(code.run, partial(read_any_copy, self._mesh, code.run))
                spec, project, content = await job.open_project(self.keys)
                script = spec.script
                variables = {"HOME": str(private), **await self._job_variables(code, spec, gateway, stack)}
                private.mkdir(mode=0o700, exist_ok=True)
                (private / ".env").write_bytes(project.outer_dotenv)
            else:
                (project, content), script = await open_shipment(self._mesh, code, caller, self.keys), code.script
            folder = private / f"project-{project.digest[:12]}"  # workers report the digest in the name
            await cache.checkout(project, content, folder)
            building = cache.environment(
                folder, script, on_output=_log_output, extra=["meshnode"], active=project.environment
            )
            environment = await stack.enter_async_context(building)
        except (AppError, InvalidInput, TooLarge) as error:
            raise AppError(str(error)) from None
        except (MeshError, OSError) as error:  # not the project's fault
            raise Unreachable(f"cannot fetch the run's code: {error}") from None
        interpreter = Interpreter(environment.python, path=[])
        variables |= environment.variables
        if gateway is not None:
            interpreter = replace(interpreter, inherits=False, output=gateway.output)
            keys = dict.fromkeys(project.key_names, variables["OPENAI_API_KEY"])
            variables = install_hooks(environment, keys | variables | {FOLDER_VARIABLE: str(folder)}, folder)
        host = ProcessHost(code.app, variables, folder=folder, interpreter=interpreter)
        return await self._started(host, stack)

    async def _job_variables(
        self, code: RunCode, spec: JobSpec, gateway: WorkerGateway, stack: AsyncExitStack
    ) -> dict[str, str]:
        """Return the environment of a job's workers. They get no shared cache, whose hits would not be recorded."""
        assert self.gateways is not None
        if spec.secrets or not can_run_code(self._mesh.me, spec.tags):
            raise AppError("a job's secrets stay on its own host" if spec.secrets else "this host lacks the job's tags")
        socket = WorkerSocket(gateway.relay.ask, None, cache_timeout_s=0.0, models=self.gateways.models)
        stack.push_async_callback(socket.close)
        await socket.open()
        defaults = {"LANG": "C.UTF-8", **host_variables(os.environ), "PYTHONHASHSEED": str(spec.seed)}
        return {**defaults, **spec.env, **worker_variables(code.argv), **socket.environment, **gateway.environment}

    async def _started(self, host: ProcessHost, stack: AsyncExitStack) -> Workers:
        workers = await self._start(host)
        stack.push_async_callback(workers.close)
        return workers


def _files(folder: Path | None) -> str:
    return OWN_FILES if folder is None else files_of(folder.name)


def _log_output(output: bytes) -> None:
    log.debug("installing a project", output=output.decode(errors="replace").rstrip())
