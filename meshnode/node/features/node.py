"""`Node`: a core node with all features, and their public asyncio API.

Decision logic belongs in the components, not here.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Unpack, cast

from msgspec.structs import replace

from meshnode.core.actor import JOB_VARIABLE
from meshnode.core.config.node import Config
from meshnode.core.host import file_descriptors
from meshnode.core.host.node_registry import node_token
from meshnode.core.logs import get_logger, restore_logs
from meshnode.core.node_identity import Identity
from meshnode.core.serialization import pack
from meshnode.core.text.redaction import register_secret
from meshnode.core.tracing import within
from meshnode.errors import Closed, InvalidInput
from meshnode.evaluation.active_runs import ActiveEvaluations
from meshnode.evaluation.coordinator import run_evaluation
from meshnode.evaluation.dataset import Examples, with_encoding
from meshnode.evaluation.metrics.results import Metrics, as_list
from meshnode.evaluation.options import EvaluateOptions
from meshnode.evaluation.pinning import Pins
from meshnode.evaluation.request import evaluation_request
from meshnode.evaluation.scheduler.code_view import view_for, view_with_tags
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.evaluation.variant_race import race_variants
from meshnode.jobs.sizes import job_sizes
from meshnode.mesh import Mesh
from meshnode.node.core.assembly import CoreAssembly
from meshnode.node.core.node import CoreNode
from meshnode.node.features.assembly import Assembly
from meshnode.node.features.components import NodeComponents
from meshnode.node.features.http_setup import NodeHttp
from meshnode.node.features.job_client import JobSelections, job_code, job_relay, job_tags
from meshnode.node.features.payer import Payer
from meshnode.node.features.run_defaults import task_timeout, with_defaults
from meshnode.optimization.history import KIND as OPTIMIZATION
from meshnode.optimization.optimizer import run_optimization
from meshnode.optimization.promotion import Programs
from meshnode.optimization.request import OptimizeOptions, optimization_request
from meshnode.programs.app import check_app, load_app_aside
from meshnode.programs.script_state import expire_builds, snapshots
from meshnode.programs.tasks.run_code import RunCode
from meshnode.programs.tasks.run_context import current_run, run_context
from meshnode.programs.tasks.tool_calls import call_tool
from meshnode.server.health import state_health, write_health
from meshnode.server.mesh_runs import MeshRuns
from meshnode.server.status.peer_handlers import register_status_handlers
from meshnode.storage.runs import runs_in_mesh
from meshnode.workers.deploy.app_store import load_node_app
from meshnode.workers.deploy.pinning import deployed_code

if TYPE_CHECKING:
    from meshnode.detached.api import DetachedRuns
    from meshnode.evaluation.results import EvaluationResult
    from meshnode.jobs.api import Jobs
    from meshnode.models.service import Models
    from meshnode.optimization.demos import Demos
    from meshnode.optimization.results import OptimizationResult
    from meshnode.pipelines import Pipeline, PipelineResult
    from meshnode.programs.app import App
    from meshnode.workers.ecosystems.service import Ecosystems

log = get_logger("meshnode.node")


class Node(CoreNode):
    """A member of the mesh, for asyncio. It runs inside `async with`, and a failed start leaves nothing open.

    `mesh` is the interface for internal components.

    Args:
        config: its settings, such as `seeds`; by default, those of the environment.
        app: an App or its location, such as "app:app".
        identity: a preloaded identity.

    Raises:
        ConfigError: a port is taken, or a setting is invalid.
        AppError: the app does not load.
        JoinError: no seed accepted the node.

    Examples:
        >>> async def main():
        ...     async with meshnode.Node(meshnode.Config(port=0)) as node:
        ...         await node.variables.register("temperature", float, 0.7)
        ...         return await node.variables.get("temperature")
        >>> asyncio.run(main())
        0.7
    """

    def __init__(
        self, config: Config | None = None, *, app: App | str | None = None, identity: Identity | None = None
    ) -> None:
        if app is not None:
            check_app(app)
        super().__init__(config, identity=identity)
        self.app = None if isinstance(app, str) else app
        self._location = app if isinstance(app, str) else None
        self._has_script = app is not None
        self.token = node_token(self.config.token_file)
        register_secret(self.token)
        self._http = NodeHttp(self.config) if self.config.http else None
        self.shared_key = None if self._http is None else self._http.shared_key
        self.programs = Programs(
            self.mesh,
            lambda: self.app,
            lambda name: task_timeout(self.mesh, self.app, self.config, name),
            lambda name, distributed: self._script_view([name], (), distributed),
        )
        self.active_evaluations = ActiveEvaluations()
        self._job_code: RunCode | None = None
        self._job_tags: dict[str, str] = {}
        self._payer = Payer(self.identity.node_id)
        self.mesh.charge = self._payer.charge

    async def _assemble(self, core: CoreAssembly) -> None:
        if self.app is None and (self._location or self.config.app or self.config.accept_apps):
            await self._load_app()
        assembly = Assembly(core, self.app, self._http, self, self._selection_scope)
        self._parts = await assembly.make(has_script=self._has_script)
        self._lifetime.attach(self.models.lifetime)
        MeshRuns(self, "peer").serve()
        self.active_evaluations.publish(self.mesh.live)
        if self._parts.http_listener is not None and self._http is not None:
            register_status_handlers(self)
            await self._http.serve(self, self._parts.http_listener, self.token, self.identity, core.stack)

    async def _join(self) -> None:
        await super()._join()
        if self.config.role == "client":
            self._job_code = await job_code(self.mesh, self.app)
            self.models.relay = job_relay(self.config, self.mesh, self.models)
            if self.models.relay is not None:
                self._payer.job, self._job_tags = os.environ[JOB_VARIABLE], job_tags()
        elif job_relay(self.config, self.mesh, self.models) is not None:
            log.warning("this node's work is not charged to the job that it runs in; give it the role 'client'")

    async def _load_app(self) -> None:
        """Load the app in a thread, then undo any changes it made to logging."""
        try:
            self.app = await (load_app_aside(self._location) if self._location else load_node_app(self.config))
        finally:
            restore_logs()

    # Properties and status.

    @property
    def model_key(self) -> str | None:
        """The gateway's shared API key; None if it is switched off or the node serves no HTTP."""
        return None if self.shared_key is None else self.shared_key.current()

    @property
    def enclosing_job(self) -> str:
        """The id of the job that this client runs in, and that pays for its work; empty outside a job."""
        return self._payer.job

    @property
    def ready(self) -> dict[str, Any]:
        """The content of `--ready-file`."""
        tls = self._http.tls if self._http else None
        return {**super().ready, **({"tls_fingerprint": tls.fingerprint} if tls else {})}

    def status(self) -> dict[str, Any]:
        """Return the output of `meshnode status --json`. Nodes appear as ids; `leader` is None if unknown."""
        evaluated = {"examples": self.active_evaluations.examples, "failed": self.active_evaluations.failed}
        return {**super().status(), "evaluated": evaluated}

    def health(self) -> dict[str, Any]:
        """Each component by name, with a status of "ok", "degraded" or "failed"."""
        status = self.status()
        state = state_health(status)
        state["storage"] = write_health(state["storage"], self._failed_writes.reasons(), self.config.data_dir)
        if (freshness := self.mesh.state.freshness).divergence is not None:
            state["consensus"] |= {"problem": freshness.problem, "diverged": True}
        elif (problem := self._running().replication.missing_voters()) is not None:
            state["consensus"].setdefault("problem", f"no leader: {problem}")
        conflict = self._name_conflicts.problem(self.name)
        name = {"name": {"status": "degraded", "problem": conflict}} if conflict else {}
        refusals = "; ".join(self.directory.refused.values())
        releases = {"releases": {"status": "degraded", "problem": refusals}} if refusals else {}
        return {**self._running().health(), **state, **name, **releases, "descriptors": file_descriptors.describe()}

    def progress(self) -> list[dict[str, Any]]:
        """Return the status of this node's running and recent evaluations, as plain values."""
        return self.active_evaluations.describe()

    @property
    def demos(self) -> Demos:
        """Demo selection by consensus: `await node.demos.select("qa", train, k=8)`."""
        return self._running().demos

    @property
    def detached(self) -> DetachedRuns:
        """Runs that outlive their client and coordinator: `run = await node.detached.evaluate("qa", examples)`."""
        return self._running().detached

    @property
    def jobs(self) -> Jobs:
        """Scripts that run in the mesh: `job = await node.jobs.submit("tune.py", budget_usd=20)`."""
        return self._running().jobs

    @property
    def models(self) -> Models:
        """The models of the whole mesh: `await node.models.chat("small", "Why is the sky blue?")`."""
        return self._running().models

    @property
    def ecosystems(self) -> Ecosystems:
        """Roles that work together: `await node.ecosystems.call("inference", {"question": "Why?"})`."""
        return self._running().ecosystems

    # Operations.

    def tools(self) -> list[dict[str, Any]]:
        """This node's tools: name, description, and parameters as JSON Schema; sorted by name."""
        return [tool.listing() for _, tool in sorted(self.app.tools.items())] if self.app is not None else []

    async def call_tool(self, peer: str, name: str, args: Mapping[str, Any], *, timeout_s: float = 30.0) -> Any:
        """Call an `@app.tool` of a peer, or of this node, by its name or id.

        Raises UnknownMethod, InvalidInput (it names the argument), MeshTimeout, Unreachable, or RemoteError.
        """
        async with self._lifetime.guard():
            return await call_tool(self.mesh, peer, name, args, timeout_s=timeout_s)

    async def evaluate(self, program: str, examples: Examples, **options: Unpack[EvaluateOptions]) -> EvaluationResult:
        """Run every example through a program, on the mesh or locally, and score the predictions.

        The result has the rows in input order. An example that times out is a failed row. Cancellation also cancels
        tasks in flight. An exception of `examples`, `on_row` or the run store ends the run, and is raised.

        Args:
            program: the name of a program of the app.
            examples: a list, an iterator or an asynchronous iterator of mappings, or the path of a data file.
            **options: see `EvaluateOptions`.

        Raises:
            InvalidInput: an option or the data is invalid.
            UnknownMethod: there is no such program or metric.
            Unreachable: no node can run the program.
            AppError: the program cannot be built.
            BudgetUsedUp: a budget ended the run.

        Examples:
            >>> app = meshnode.App()
            >>> @app.program("shout")
            ... def shout():
            ...     return lambda inputs: {"answer": inputs["text"].upper()}
            >>> async def main():
            ...     async with meshnode.Node(meshnode.Config(port=0), app=app) as node:
            ...         return await node.evaluate("shout", [{"text": "hi", "answer": "HI"}], metric="exact")
            >>> asyncio.run(main()).score
            100.0
        """
        request = evaluation_request(program, await self._completed(program, options))
        examples = with_encoding(examples, options.get("encoding"))
        with self.active_evaluations.watch(program, request.on_progress) as note:
            request = replace(request, on_progress=note)
            async with self._run_scope("evaluate", program, request.metric, request.distributed) as mesh:
                return await run_evaluation(mesh, program, examples, request, Pins(mesh, self.variables))

    async def race(
        self, program: str, examples: Examples, variants: Mapping[str, Mapping[str, Any]], **options: Any
    ) -> dict[str, EvaluationResult]:
        """Evaluate several variants, dropping those that trail. Returns their results; a dropped one's is incomplete.

        Args:
            variants: the options of `evaluate` that differ, such as `model` or `state`, by label.
            **options: the shared ones; `on_progress` gets a `RaceProgress`.
        """
        on_progress = options.pop("on_progress", None)
        given = {label: await self._completed(program, {**options, **own}) for label, own in variants.items()}
        requests = {label: evaluation_request(program, one) for label, one in given.items()}
        examples = with_encoding(examples, options.get("encoding"))
        metrics = [metric for one in requests.values() for metric in as_list(one.metric)]
        async with self._run_scope("race", program, metrics, options.get("distributed", "auto")) as mesh:
            pins = Pins(mesh, self.variables)
            return await race_variants(mesh, program, examples, requests, pins, on_progress)

    async def optimize(
        self, program: str, examples: Examples, **options: Unpack[OptimizeOptions]
    ) -> OptimizationResult:
        """Look for the state with which a program scores best: instructions, demos, variables.

        Args:
            program: the name of a program that accepts a state.
            examples: the data that candidates are scored on, as for `evaluate`.
            **options: see `OptimizeOptions`.

        Raises:
            InvalidInput: there is nothing to vary, or the strategy is unknown.
            BudgetUsedUp: not even the base was scored.
            MeshError: every example failed because of a missing key, model or file; or as in `evaluate`.
        """
        request = optimization_request(program, await self._completed(program, options))
        examples = with_encoding(examples, options.get("encoding"))
        with self.active_evaluations.watch(program, request.on_progress, OPTIMIZATION) as note:
            request = replace(request, on_progress=note)
            async with self._run_scope("optimize", program, request.metric, request.distributed) as mesh:
                pins = Pins(mesh, self.variables)
                return await run_optimization(mesh, program, examples, request, pins, self.models.ask)

    async def run_pipeline(self, pipeline: Pipeline, inputs: Mapping[str, Any], **options: Any) -> PipelineResult:
        """Run a graph of steps over the mesh, tracing each step as a span; see `meshnode.pipelines`."""
        if not hasattr(pipeline, "run"):
            raise InvalidInput(
                f"the pipeline is a {type(pipeline).__name__}; give a meshnode.pipelines.Pipeline, or call a single "
                "program by `ecosystems.call`"
            )
        programs = [step.run for step in pipeline.steps.values() if isinstance(step.run, str)]
        async with self._lifetime.guard():
            mesh = await self._script_view(programs, (), options.get("distributed", "auto")) or self._view(None, ())
            return await pipeline.run(mesh, inputs, **{"span": lambda name, _: within(self.spans, name), **options})

    async def _script_view(self, programs: Sequence[str], metric: Metrics, distributed: Distributed) -> Mesh | None:
        """See `ScriptCheck.view`. The owner of a detached run has no say in its globals."""
        if not self._has_script or self.app is None or current_run().wind_down is not None:
            return None
        await expire_builds(self.app, programs, is_for_call=not as_list(metric))
        return await self._running().work.script_check.view(programs, as_list(metric), distributed)

    @property
    def _app_mesh(self) -> Mesh:
        """The mesh for this process's app. Inside a job, hosts run that app from the job's files."""
        return self._view(self._job_code, self.app.offered if self.app is not None else ())

    def _view(self, code: RunCode | None, programs: Iterable[str]) -> Mesh:
        return view_with_tags(view_for(self.mesh, code, programs), self._job_tags)

    async def _mesh_for_run(self, program: str, metric: Metrics, distributed: Distributed) -> Mesh:
        """Return the view of the mesh in which a run keeps the code that it starts with."""
        if self._job_code is not None and self.app is not None and program in self.app.offered:
            await expire_builds(self.app, [program], is_for_call=False)
            taken = pack(await asyncio.to_thread(snapshots, self.app, [program]))
            return self._view(replace(self._job_code, snapshots=taken), self.app.offered)
        if (view := await self._script_view([program], metric, distributed)) is not None:
            return view
        return self._view(current_run().code or await deployed_code(self.mesh, program), [program])

    async def _completed(self, program: str, given: Mapping[str, Any]) -> dict[str, Any]:
        if self._left.is_set():
            raise Closed("this node is leaving; use another node")
        timeout_s = task_timeout(self.mesh, self.app, self.config, str(program))
        return await with_defaults(MeshRuns(self, "local"), timeout_s, given)

    @asynccontextmanager
    async def _selection_scope(
        self, program: str, given: Mapping[str, Any]
    ) -> AsyncIterator[tuple[Mesh, Mapping[str, Any]]]:
        options = await self._completed(program, {**given, "runs": given.get("store")})
        del options["runs"]
        if "runs" in given:  # a selection's option of that name is a number
            options["runs"] = given["runs"]
        with run_context(job=JobSelections(self.mesh, self.app) if self._payer.job else None):
            async with self._run_scope("select", program, given.get("metric", "exact"), "auto") as mesh:
                yield mesh, options

    @asynccontextmanager
    async def _run_scope(
        self, operation: str, program: str, metric: Metrics, distributed: Distributed
    ) -> AsyncIterator[Mesh]:
        with (
            within(self.spans, f"{operation} {program}"),
            self._failed_writes.active(),
            runs_in_mesh(self.mesh_id),
            run_context(
                job_sizes=job_sizes() if self._payer.job else None,
                app_metrics=() if self.app is None else self.app.metrics,
            ),
            self._running().slots.scheduling(program),
        ):
            async with self._lifetime.guard():
                yield await self._mesh_for_run(program, metric, distributed)

    def _running(self) -> NodeComponents:
        return cast("NodeComponents", super()._running())
