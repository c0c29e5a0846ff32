"""`Node`: the lifecycle and public asyncio API of a mesh member.

    identity -> components (assembly.py) -> HTTP -> join -> serving -> drain -> close in reverse order

Decision logic belongs in the components, not here.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping
from contextlib import AsyncExitStack, contextmanager
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Unpack

import structlog
from msgspec.structs import replace

from consensus.machines import formats
from meshnode.core.config.node import Config
from meshnode.core.config.secrets import secret_values
from meshnode.core.host import failed_writes, file_descriptors
from meshnode.core.host.node_registry import node_token
from meshnode.core.logs import log_as_a_library, log_context, register_node_context, restore_logs
from meshnode.core.node_identity import Identity, load_identity
from meshnode.core.text.redaction import register_secret
from meshnode.core.tracing import SpanRecorder, within
from meshnode.errors import Closed, ConfigError, InvalidInput, MeshError
from meshnode.evaluation.active_runs import ActiveEvaluations
from meshnode.evaluation.coordinator import run_evaluation
from meshnode.evaluation.dataset import Examples
from meshnode.evaluation.options import EvaluateOptions
from meshnode.evaluation.pinning import Pins
from meshnode.evaluation.request import evaluation_request
from meshnode.evaluation.scheduler.code_view import view_for
from meshnode.evaluation.variant_race import race_variants
from meshnode.mesh import Member, MemberChange, Mesh
from meshnode.node.admission import Admission
from meshnode.node.assembly import Assembly
from meshnode.node.components import NodeComponents
from meshnode.node.data_directory import hold
from meshnode.node.dispatch import Dispatch
from meshnode.node.drain import Drain, drain_timeout_s
from meshnode.node.events import NodeEvents
from meshnode.node.facade import NodeMesh
from meshnode.node.former_mesh import FormerMesh
from meshnode.node.http_setup import NodeHttp
from meshnode.node.job_client import job_code, job_relay
from meshnode.node.member_directory import MemberDirectory
from meshnode.node.run_defaults import task_timeout, with_defaults
from meshnode.optimization.history import KIND as OPTIMIZATION
from meshnode.optimization.optimizer import run_optimization
from meshnode.optimization.options import OptimizeOptions
from meshnode.optimization.promotion import Programs
from meshnode.optimization.request import optimization_request
from meshnode.programs.app import check_app
from meshnode.programs.tasks.run_code import RunCode, stored_code
from meshnode.programs.tasks.tool_calls import call_tool
from meshnode.server.health import state_health, write_health
from meshnode.server.mesh_runs import MeshRuns
from meshnode.server.status.peer_handlers import register_status_handlers
from meshnode.storage.runs import runs_in_mesh
from meshnode.workers.deploy.initial_app import load_accepted
from meshnode.workers.deploy.pinning import deployed_code

if TYPE_CHECKING:
    from meshnode.cluster.security.keyed_mesh import MeshSecurity
    from meshnode.detached.api import DetachedRuns
    from meshnode.evaluation.results import EvaluationResult
    from meshnode.jobs.api import Jobs
    from meshnode.models.service import Models
    from meshnode.node.live_topics import LiveTopics
    from meshnode.optimization.demos import Demos
    from meshnode.optimization.results import OptimizationResult
    from meshnode.pipelines import Pipeline, PipelineResult
    from meshnode.programs.app import App
    from meshnode.state.sessions import Session
    from meshnode.state.variables import Variables
    from meshnode.workers.ecosystems.service import Ecosystems

log = structlog.get_logger("meshnode.node")


class Node:
    """A member of the mesh, for asyncio: `async with Node(Config(seeds=["host-a:7700"]), app=app) as node`.

    Starting raises ConfigError (a port is taken or a setting is invalid), AppError (the app does not load) or JoinError
    (no seed accepted the node), and leaves nothing open. `mesh` is the interface for internal components.
    """

    def __init__(
        self, config: Config | None = None, *, app: App | str | None = None, identity: Identity | None = None
    ) -> None:
        """Create a node. app: an App or its location, "app:app". identity: a preloaded identity."""
        log_as_a_library()
        if config is None:
            config = Config()
        self.config = config
        if app is not None:
            check_app(app)
        self.app = None if isinstance(app, str) else app
        self._location = app if isinstance(app, str) else config.app
        self.identity = identity or load_identity(self.config.data_dir)
        self.name = self.config.name or f"{os.uname().nodename.split('.')[0]}-{self.identity.node_id[:4]}"
        self.token = node_token(self.config.token_file)
        self._http = NodeHttp(self.config) if self.config.http else None
        self.shared_key = None if self._http is None else self._http.shared_key
        register_secret(self.token, *secret_values(self.config.model_dump(mode="json")))
        self.directory = MemberDirectory()
        self.former_mesh = FormerMesh()
        self.spans = SpanRecorder(self.name) if self.config.spans else None
        self.dispatch = Dispatch(self.spans)
        self._admission = Admission(self.node_id, self.name)
        self.dispatch.admit = self._admission.assembling
        self.mesh = NodeMesh(self.identity.node_id, self.directory, self.dispatch)
        self.programs = Programs(self.mesh, lambda: self.app, lambda name: task_timeout(self.app, self.config, name))
        self.active_evaluations = ActiveEvaluations()
        self._failed_writes = failed_writes.FailedWrites()
        self._job_code: RunCode | None = None
        self._parts: NodeComponents | None = None
        self._stack: AsyncExitStack | None = None
        self._serving = self._joined = False
        self._left = asyncio.Event()
        self._leaving = False
        self._failure: Exception | None = None
        self._stopping: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start all components, join the mesh and begin serving. Can be called only once."""
        with log_context(self._log_fields), self._failed_writes.active():
            await self._start()

    async def _start(self) -> None:
        if self._stack is not None:
            raise MeshError("this node was already started; create a new one")
        self._stack = AsyncExitStack()
        self._stack.callback(register_node_context(self._log_fields))
        try:
            if self.config.data_dir is not None:
                self._stack.callback(hold(self.config.data_dir))
            if self.spans is not None and self.config.otlp is not None:
                from meshnode.integrations.otel import export

                self._stack.push_async_callback(asyncio.to_thread, export(self.spans, self.config.otlp))
            if self.app is None and self._location is not None:
                await self._load_app(self._location)
            self._parts = await self._assembly(self._stack).make()
            await self._stack.enter_async_context(self._failed_writes.retrying())
            MeshRuns(self, "peer").serve()
            self.mesh.attach_slots(self._parts.slots)
            self.active_evaluations.publish(self.mesh.live)
            if self._parts.http_listener is not None and self._http is not None:
                register_status_handlers(self)
                await self._http.serve(self, self._parts.http_listener, self.token, self._stack)
            self.dispatch.admit = self._admission.joining
            await self._parts.join()
            self.dispatch.admit = None
            await self._parts.register_variables()
            if self.config.role == "client":
                self._job_code = await job_code(self.mesh, self.app)
                self._parts.models.relay = job_relay(self.config, self.mesh, self._parts.models)
        except BaseException:
            await self._stack.aclose()
            raise
        self._serving = self._joined = True
        log.info("serving", node=self.name, node_id=self.node_id, mesh=self.mesh_id, gossip=self.ready["gossip"])

    async def _load_app(self, location: str) -> None:
        """Load the app in a thread, then undo any changes it made to logging."""
        try:
            self.app = await load_accepted(self.config, location)
        finally:
            restore_logs()

    def _assembly(self, stack: AsyncExitStack) -> Assembly:
        return Assembly(
            config=self.config,
            app=self.app,
            identity=self.identity,
            name=self.name,
            directory=self.directory,
            former_mesh=self.former_mesh,
            dispatch=self.dispatch,
            mesh=self.mesh,
            spans=self.spans,
            http=self._http,
            fail=self.fail,
            engine=self,
            stack=stack,
        )

    async def leave(self) -> dict[str, Any]:
        """Leave the mesh for good: `retire`, then `drain`. Return the failure tolerance that remains."""
        remaining = await self.retire()
        await self.drain()
        return remaining

    async def retire(self) -> dict[str, Any]:
        """Give up this node's vote, the first step of `leave`. The last voter keeps it if no node can take over.

        Return the `durability`, `failure_tolerance` and `voters_down` of the mesh without this node, as in `status`.
        The result is empty if the node is already offline, or has no other node to leave behind.
        """
        self._serving = False
        self._leaving = True
        if self._parts is None or self._left.is_set():
            return {}
        remaining = await self._parts.retire()
        if not any(member.role == "node" and member.node_id != self.node_id for member in self.members()):
            return {}
        log.info("retiring from the mesh", remaining=remaining["durability"])
        return remaining

    async def drain(self) -> None:
        """Reject new work, finish running work within `drain_timeout_s`, and go offline; `stop` then frees everything.

        A steady host with a data directory keeps its vote, because it is expected back.
        """
        self._serving = False
        self._leaving = True
        if self._parts is not None and not self._left.is_set():
            timeout_s = drain_timeout_s(self.config, graceful=self._stopping is None)
            await Drain(self._parts, self.dispatch, self._admission).run(timeout_s)
            await self._parts.go_offline()
        self._left.set()

    async def wait_left(self) -> None:
        """Wait until the node has left. Raises its fatal error, if any."""
        await self._left.wait()
        if self._failure is not None:
            raise self._failure

    def fail(self, error: Exception) -> None:
        """Stop serving after a fatal error, and wake `wait_left`."""
        self._serving = False
        if self._failure is None:
            # Log now, because shutdown may be slow or cut short.
            log.error("fatal error", error=str(error), exc_info=None if isinstance(error, MeshError) else error)
            self._failure = error
        self._left.set()

    async def stop(self) -> None:
        """Drain and close all components. Idempotent and shielded from cancellation."""
        if self._stopping is None:
            with log_context(self._log_fields), self._failed_writes.active():
                self._stopping = asyncio.get_running_loop().create_task(self._stop())
        await asyncio.shield(self._stopping)

    async def __aenter__(self) -> Node:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.stop()

    # Properties and status.

    @property
    def node_id(self) -> str:
        """32 hex digits, the hash of the node's key."""
        return self.identity.node_id

    @property
    def model_key(self) -> str | None:
        """The gateway's shared API key; None if it is switched off or the node serves no HTTP."""
        return None if self.shared_key is None else self.shared_key.current()

    @property
    def mesh_id(self) -> str:
        """The id of the node's mesh."""
        return self._running().membership.mesh_id or ""

    @property
    def serving(self) -> bool:
        """Whether the node accepts work: from the end of `start` until it begins to leave."""
        return self._serving

    @property
    def phase(self) -> Literal["joining", "serving", "leaving"]:
        """The node's lifecycle phase."""
        return "leaving" if self._left.is_set() or self._leaving else "serving" if self._joined else "joining"

    standing = phase  # its name in earlier releases

    @property
    def failure(self) -> Exception | None:
        """The fatal error that `wait_left` raises, if any."""
        return self._failure

    @property
    def ready(self) -> dict[str, Any]:
        """The content of `--ready-file`."""
        me = self.mesh.me
        return {
            "name": self.name,
            "node_id": self.node_id,
            "mesh_id": self.mesh_id,
            "pid": os.getpid(),
            "gossip": self._running().network.monitor.direct.address,
            "http": self._running().http,
            "channels": dict(me.channels),
            **({"tls_fingerprint": self._http.tls.fingerprint} if self._http and self._http.tls else {}),
        }

    def members(self) -> list[Member]:
        """All known members, this node included, sorted by name."""
        return self.directory.members()

    def watch(self) -> AsyncIterator[MemberChange]:
        """Stream all subsequent membership changes, in order."""
        return self.directory.watch()

    def status(self) -> dict[str, Any]:
        """Return the output of `meshnode status --json`. Nodes appear as ids; `leader` is None if unknown."""
        state = self._running().replication.status()
        return {
            "name": self.name,
            "node_id": self.node_id,
            "mesh_id": self.mesh_id,
            "members": sum(member.state == "alive" for member in self.members()),
            "leader": state.leader,
            "term": state.term,
            "commit_index": state.commit_index,
            "applied_index": state.applied_index,
            "voters": list(state.voters),
            "learners": list(state.learners),
            **self._running().replication.describe_voters(),
            "release": self.mesh.me.release,
            "format": self.mesh.state.machine.format,
            "outdated": [each for each in (*state.voters, *state.learners) if self._is_outdated(each)],
            "channels": self._running().channels.statistics(),
            "security": self.security(),
            "log": self._running().replication.statistics(),
            "evaluated": {"examples": self.active_evaluations.examples, "failed": self.active_evaluations.failed},
            "errors": {category.value: count for category, count in sorted(self.dispatch.failures.items())},
        }

    def _is_outdated(self, node_id: str) -> bool:
        """Whether a node must be upgraded before the shared state can use the newest format."""
        member = self.directory.get(node_id)
        return member is not None and member.format < formats.NEWEST

    @property
    def events(self) -> NodeEvents:
        """Broadcast events (`send`) and queries (`query`)."""
        return self._running().events

    @property
    def live(self) -> LiveTopics:
        """Publish and subscribe on the real-time channel: `node.live.publish("best", 0.9)`."""
        return self._running().live

    def round_trips(self) -> Mapping[str, float]:
        """Return the smoothed gossip round-trip time in seconds to each probed member, by node id."""
        return self._running().membership.round_trips()

    def health(self) -> dict[str, Any]:
        """Each component by name, with a status of "ok", "degraded" or "failed"."""
        status = self.status()
        state = state_health(status)
        state["storage"] = write_health(state["storage"], self._failed_writes.reasons(), self.config.data_dir)
        if (freshness := self.mesh.state.freshness).divergence is not None:
            state["consensus"] |= {"problem": freshness.problem, "diverged": True}
        elif (problem := self._running().replication.missing_voters()) is not None:
            state["consensus"].setdefault("problem", f"no leader: {problem}")
        return {**self._running().health(), **state, "descriptors": file_descriptors.describe()}

    def progress(self) -> list[dict[str, Any]]:
        """Return the status of this node's running and recent evaluations, as plain values."""
        return self.active_evaluations.describe()

    def security(self) -> dict[str, Any]:
        """Return the node's security status, with key ids but no keys."""
        secured = self._running().secured
        return secured.describe() if secured is not None else {"encrypted": False}

    def reload_keys(self) -> dict[str, Any]:
        """Reload the mesh key file. Return the security status and the peers that lost access.

        Raises ConfigError, and changes nothing, if the file is invalid.
        """
        return self._secured().reload()

    def revoke(self, statement: bytes) -> dict[str, Any]:
        """Broadcast a revocation from the mesh's certificate authority. Raises ConfigError if it is invalid."""
        return self._secured().revoke(statement)

    @property
    def variables(self) -> Variables:
        """The mesh's shared variables."""
        return self._running().variables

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

    def session(self, *, ttl_s: float = 30.0, metadata: Mapping[str, str] | None = None) -> Session:
        """Return a session for `async with`. Variables registered in it are removed when it ends.

        ttl_s: how many seconds the session outlives this node, if the node dies.

        Entering it raises InvalidInput, NoLeader or OutcomeUnknown.
        """
        return self._running().sessions.make(ttl_s, metadata)

    # Operations.

    def call(
        self, peer: str, method: str, args: Any = None, *, timeout_s: float | None = None
    ) -> Coroutine[Any, Any, Any]:
        """Call an `@app.handler` on a peer, given by name or id. `args` and the result must be serializable.

        Raises Unreachable, Overloaded, MeshTimeout, UnknownMethod, InvalidInput, or RemoteError if the handler raises.
        """
        return self.mesh.call(peer, method, args, timeout_s=timeout_s or self.config.call_timeout_s)

    def tools(self) -> list[dict[str, Any]]:
        """This node's tools: name, description, and parameters as JSON Schema; sorted by name."""
        return [tool.listing() for _, tool in sorted(self.app.tools.items())] if self.app is not None else []

    async def call_tool(self, peer: str, name: str, args: Mapping[str, Any], *, timeout_s: float = 30.0) -> Any:
        """Call an `@app.tool` of a peer, or of this node, by its name or id.

        Raises UnknownMethod, InvalidInput (it names the argument), MeshTimeout, Unreachable, or RemoteError.
        """
        return await call_tool(self.mesh, peer, name, args, timeout_s=timeout_s)

    async def evaluate(self, program: str, examples: Examples, **options: Unpack[EvaluateOptions]) -> EvaluationResult:
        """Run every example through a program, on the mesh or locally, and score the predictions.

        examples: a list, an iterator or an asynchronous iterator of mappings, or the path of a data file.
        options: see `meshnode.EvaluateOptions`.

        The result has the rows in input order. An example that times out is a failed row. Cancellation also cancels
        tasks in flight.

        Raises InvalidInput (a bad option or data set), Unreachable (no node to run it on), UnknownMethod (no such
        program or metric), AppError (the program can't be built), BudgetUsedUp, and what `examples`, `on_row` or the
        run store raise.
        """
        request = evaluation_request(program, await self._completed(program, options))
        with (
            self.active_evaluations.watch(program, request.on_progress) as note,
            self._run_scope("evaluate", program),
        ):
            request = replace(request, on_progress=note)
            mesh = await self._mesh_for_run(program)
            return await run_evaluation(mesh, program, examples, request, Pins(self.mesh, self.variables))

    async def race(
        self, program: str, examples: Examples, variants: Mapping[str, Mapping[str, Any]], **options: Any
    ) -> dict[str, EvaluationResult]:
        """Evaluate several variants, dropping those that trail. Returns their results; a dropped one's is incomplete.

        variants: the options of `evaluate` that differ, such as `model` or `state`, by label. options: the shared ones;
        `on_progress` gets a `RaceProgress`.
        """
        on_progress = options.pop("on_progress", None)
        given = {label: await self._completed(program, {**options, **own}) for label, own in variants.items()}
        requests = {label: evaluation_request(program, one) for label, one in given.items()}
        with self._run_scope("race", program):
            mesh, pins = await self._mesh_for_run(program), Pins(self.mesh, self.variables)
            return await race_variants(mesh, program, examples, requests, pins, on_progress)

    async def optimize(
        self, program: str, examples: Examples, **options: Unpack[OptimizeOptions]
    ) -> OptimizationResult:
        """Look for the state with which a program scores best: instructions, demos, variables.

        examples: the data that candidates are scored on. options: see `meshnode.OptimizeOptions`.

        Raises InvalidInput (nothing to vary, unknown strategy), MeshError if every example fails because of a missing
        key, model or file, BudgetUsedUp if even the base was not scored, and anything that `evaluate` raises.
        """
        request = optimization_request(program, await self._completed(program, options))
        with (
            self.active_evaluations.watch(program, request.on_progress, OPTIMIZATION) as note,
            self._run_scope("optimize", program),
        ):
            request = replace(request, on_progress=note)
            mesh = await self._mesh_for_run(program)
            pins = Pins(self.mesh, self.variables)
            return await run_optimization(mesh, program, examples, request, pins, self.models.ask)

    async def run_pipeline(self, pipeline: Pipeline, inputs: Mapping[str, Any], **options: Any) -> PipelineResult:
        """Run a graph of steps over the mesh, tracing each step as a span; see `meshnode.pipelines`."""
        if not hasattr(pipeline, "run"):
            raise InvalidInput(
                f"the pipeline is a {type(pipeline).__name__}; give a meshnode.pipelines.Pipeline, or call a single "
                "program by `ecosystems.call`"
            )
        return await pipeline.run(self.mesh, inputs, **{"span": lambda name, _: within(self.spans, name), **options})

    @property
    def _app_mesh(self) -> Mesh:
        """The mesh for this process's app. Inside a job, hosts run that app from the job's files."""
        return view_for(self.mesh, self._job_code, self.app.offered if self.app is not None else ())

    async def _mesh_for_run(self, program: str) -> Mesh:
        """Return the view of the mesh in which a run keeps the code that it starts with."""
        if self._job_code is not None and self.app is not None and program in self.app.offered:
            return self._app_mesh
        return view_for(self.mesh, stored_code.get() or await deployed_code(self.mesh, program), [program])

    async def _completed(self, program: str, given: Mapping[str, Any]) -> dict[str, Any]:
        if self._left.is_set():
            raise Closed("this node is leaving; use another node")
        return await with_defaults(MeshRuns(self, "local"), task_timeout(self.app, self.config, str(program)), given)

    @contextmanager
    def _run_scope(self, operation: str, program: str) -> Iterator[None]:
        with (
            within(self.spans, f"{operation} {program}"),
            self._failed_writes.active(),
            runs_in_mesh(self.mesh_id),
            self._running().slots.scheduling(program),
        ):
            yield

    def _secured(self) -> MeshSecurity:
        secured = self._running().secured
        if secured is None:
            raise ConfigError("this mesh has no key; make one with `meshnode keygen` and start its nodes with it")
        return secured

    def _log_fields(self, operation: str | None) -> dict[str, Any]:
        """Return this node's fields for a log record."""
        where: dict[str, Any] = {"node": self.name}
        if self._parts is not None and (term := self._parts.replication.status().term):
            where["term"] = term
        if operation is not None and (channel := self.dispatch.channel_of(operation)) is not None:
            where["channel"] = channel
        return where

    def _running(self) -> NodeComponents:
        if self._parts is None:
            raise MeshError("the node is not started; use `async with Node(...)`")
        return self._parts

    async def _stop(self) -> None:
        try:
            await self.drain()
        finally:
            if self._stack is not None:
                await self._stack.aclose()
