"""Finds or starts the workers for a task of a run or job that brings its own project."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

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
from meshnode.node.features.code_pools import CodePools
from meshnode.programs.tasks.run_code import RunCode
from meshnode.shipping.active_environment import ActiveEnvironment
from meshnode.shipping.project_cache import Environment, ProjectCache
from meshnode.shipping.versions import Versions
from meshnode.workers.process_host import Interpreter, ProcessHost
from meshnode.workers.started import Workers

if TYPE_CHECKING:
    from meshnode.cluster.security.keyring import KeyRing
    from meshnode.core.config.node import Config

log = get_logger("meshnode.deploy")


class RunWorkers:
    """The workers of shipped projects. start(host): starts a pool.

    environment: for all workers. gateways: for those of jobs. keys: the mesh's. All are set before any worker starts.
    """

    def __init__(self, config: Config, mesh: Mesh, start: Callable[[ProcessHost], Awaitable[Workers]]) -> None:
        self.environment: Mapping[str, str] = {}
        self.gateways: WorkerGateways | None = None
        self.keys: KeyRing | None = None
        self.pools = CodePools()
        self._config = config
        self._mesh = mesh
        self._start = start

    def use(self, code: RunCode, payer: str, caller: str) -> AbstractAsyncContextManager[Workers]:
        """Provide the workers for a task. Raises UnknownMethod.

        Entering raises AppError if the code cannot be installed or loaded, and Overloaded or Unreachable if it may be
        later.
        """
        if self._config.accept_apps is None:
            raise UnknownMethod(f"this host runs no shipped code; {start_with('--accept-apps DIR')} to allow it")
        if code.is_job:
            return self._of_job(code, payer, caller)
        return self.pools.use((code.files, code.app), partial(self._start_shipped, code, caller, None))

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
            building = app_environment(cache, folder, script, active=project.environment)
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
        workers = await self._start(ProcessHost(code.app, variables, folder=folder, interpreter=interpreter))
        stack.push_async_callback(workers.close)
        return workers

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


def app_environment(
    cache: ProjectCache,
    folder: Path,
    script: str | None,
    earlier: Versions | None = None,
    active: ActiveEnvironment | None = None,
) -> AbstractAsyncContextManager[Environment]:
    """Provide the environment for the workers of a checkout; see `ProjectCache.environment`."""

    def log_output(output: bytes) -> None:
        log.debug("installing a project", output=output.decode(errors="replace").rstrip())

    return cache.environment(folder, script, on_output=log_output, extra=["meshnode"], earlier=earlier, active=active)
