"""The blocking API for notebooks, scripts and DSPy. `connect` runs a client node in a background thread."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from importlib import import_module
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Unpack, overload

import msgspec

from meshnode.core.config.node import Config
from meshnode.core.host.join_settings import FALLBACK_TAG, settings_for_my_mesh, settings_for_variable
from meshnode.core.host.seeds_variable import SEEDS_VARIABLE, seeds_from_environment
from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import RunWarnings, active_warnings
from meshnode.core.runtime.event_loop import new_loop
from meshnode.core.runtime.green_threads import require_real_threads
from meshnode.core.runtime.loop_thread import LoopThread, call_now
from meshnode.core.runtime.streams import BlockingStream
from meshnode.detached.blocking_api import BlockingDetachedRuns
from meshnode.errors import AppError, ConfigError, InvalidInput, MeshTimeout, Unreachable
from meshnode.evaluation.dataset import Examples
from meshnode.evaluation.options import EvaluateOptions
from meshnode.evaluation.promoted_state import KeptPromotion
from meshnode.evaluation.scheduler.code_view import view_of_release
from meshnode.evaluation.scheduler.eligible_nodes import versions_of
from meshnode.integrations.dspy_provider import bind_gateway_socket, named_run, offer
from meshnode.jobs.blocking_api import BlockingJobs
from meshnode.mesh import Member, MemberChange
from meshnode.models.blocking_api import BlockingModels
from meshnode.models.gateway_address import GatewayAddress
from meshnode.models.node_services import NodeServices
from meshnode.node import Node
from meshnode.node.blocking.demos import BlockingDemos
from meshnode.node.blocking.events import BlockingEvents
from meshnode.node.blocking.host_settings import is_in_use, without_host_settings
from meshnode.node.blocking.join_progress import report_join_progress
from meshnode.node.core.live_topics import BlockingLiveTopics
from meshnode.node.core.telemetry import BlockingTelemetry
from meshnode.node.features.job_client import is_in_job
from meshnode.optimization.promotion import BlockingPrograms
from meshnode.optimization.request import OptimizeOptions
from meshnode.programs.app import check_app, load_app
from meshnode.programs.import_guard import refuse_while_loading
from meshnode.runs import StoredRun
from meshnode.server.loopback_gateway import loopback_gateway
from meshnode.server.mesh_runs import MeshRuns
from meshnode.state.blocking_api import (
    BlockingHold,
    BlockingHolderSession,
    BlockingSession,
    BlockingVariables,
    ThreadHolds,
)
from meshnode.state.replication.messages import LocateLeader
from meshnode.storage.remote import RemoteRuns
from meshnode.storage.runs import LAST, Run
from meshnode.workers.deploy.version_check import warn_of_version_mismatch
from meshnode.workers.ecosystems.blocking_api import BlockingEcosystems

if TYPE_CHECKING:
    from meshnode.evaluation.results import EvaluationResult
    from meshnode.gateway.http.server import HttpServer
    from meshnode.integrations.dspy.cache_setup import SharedCache
    from meshnode.integrations.dspy.consensus import DemoConsensus
    from meshnode.integrations.dspy.link import Link
    from meshnode.integrations.dspy.optimizers import MeshBootstrapFewShot, MeshEvaluate, MeshRandomSearch
    from meshnode.integrations.dspy.session import DspySession
    from meshnode.integrations.dspy.wide_gepa import MeshGEPA
    from meshnode.models.request_types import Answer, Call
    from meshnode.optimization.results import OptimizationResult
    from meshnode.pipelines import Pipeline, PipelineResult
    from meshnode.programs.app import App

log = get_logger("meshnode")

LEADER_TIMEOUT_S = 5.0


class BlockingMesh:
    """A node that blocking code can use, from any thread: `with meshnode.connect(…) as mesh`.

    The node runs on a thread of its own. Each method waits for it and raises what the node raises. Ctrl-C cancels the
    work.
    """

    def __init__(self, config: Config, app: App | None = None) -> None:
        require_real_threads()
        self._is_private_unasked = False
        self._warned_of_model = False
        self._warned_of_version: set[str] = set()
        self._thread_holds = ThreadHolds()
        self._link: Link | None = None
        self._shared_cache: SharedCache | None = None
        self._gateway: HttpServer | None = None
        self._loop = LoopThread("meshnode", subject="this mesh", reopen="connect", new_loop=new_loop)
        self._submit, self._run = self._loop.submit, self._loop.run
        try:
            self._node = self._run(_start(config, app))
        except BaseException:
            self._loop.close()
            raise
        self._events = BlockingEvents(self._run, self._node.events, self._node._lifetime)
        self._closing = threading.RLock()
        self._stop_offering = offer(self._start_private_gateway, self._services)

    @property
    def me(self) -> Member:
        """This client as others see it."""
        return self._node.mesh.me

    def members(self) -> list[Member]:
        """All known members, sorted by name."""
        return self._run(call_now(self._node.members))

    def watch(self) -> BlockingStream[MemberChange]:
        """Iterate over all subsequent membership changes, in order, until the stream or the mesh is closed."""
        return BlockingStream(self._run, self._run(call_now(self._node.watch)))

    def status(self) -> dict[str, Any]:
        """Return the leader, the voters and this client's channels; see `Node.status`.

        A client has no log, so `term` and `commit_index` are the leader's, or None if it does not respond.
        """
        mesh = self._node.mesh
        self._run(mesh.state.freshness.wait())  # a client learns of Raft only once it follows the state
        status = self._run(call_now(self._node.status)) | {"term": None, "commit_index": None}
        if status["leader"] is not None:
            with suppress(Unreachable, MeshTimeout):
                view = self._run(mesh.request(status["leader"], LocateLeader(), timeout_s=LEADER_TIMEOUT_S))
                status.update(term=view.term, commit_index=view.commit_index)
        return status

    @property
    def events(self) -> BlockingEvents:
        """Broadcast events (`send`) and queries (`query`), and listen to them."""
        return self._events

    @property
    def telemetry(self) -> BlockingTelemetry:
        """Lossy publish and subscribe on the telemetry channel: `mesh.telemetry.publish("latency", 0.2)`."""
        return BlockingTelemetry(self._run, self._node.telemetry)

    @property
    def demos(self) -> BlockingDemos:
        """Demo selection by consensus: `mesh.demos.select("qa", train, k=8)`."""
        return BlockingDemos(self._run, self._node.demos)

    @property
    def variables(self) -> BlockingVariables:
        """The mesh's shared variables; see `Node.variables`."""
        return BlockingVariables(self._run, self._node.variables)

    @property
    def live(self) -> BlockingLiveTopics:
        """Publish and subscribe on the real-time channel: `mesh.live.publish("best", 0.9)`."""
        return BlockingLiveTopics(self._run, self._node.live)

    @property
    def models(self) -> BlockingModels:
        """The models of the whole mesh: `mesh.models.chat("small", "Why is the sky blue?").text`."""
        return BlockingModels(self._request_model, self._submit)

    async def _request_model(self, call: Call) -> Answer:
        """Send a model request, charged to the current named run if there is one."""
        if run := named_run():
            call = msgspec.structs.replace(call, origin=msgspec.structs.replace(call.origin, run=run))
        return await self._node.models.ask(call)

    @property
    def detached(self) -> BlockingDetachedRuns:
        """Runs that outlive this process: `mesh.detached.evaluate("qa", examples).wait()`."""
        return BlockingDetachedRuns(self._run, self._node.detached)

    @property
    def jobs(self) -> BlockingJobs:
        """Scripts that run in the mesh: `mesh.jobs.submit("tune.py", budget_usd=20).wait()`."""
        return BlockingJobs(self._run, self._node.jobs)

    @property
    def programs(self) -> BlockingPrograms:
        """Promotion and single calls: `mesh.programs.promote("qa", result.state)`."""
        return BlockingPrograms(self._run, self._node.programs)

    @property
    def ecosystems(self) -> BlockingEcosystems:
        """The ecosystem API: `mesh.ecosystems.call("inference", {"question": "Why?"})`."""
        return BlockingEcosystems(self._run, self._node.ecosystems)

    @overload
    def session(self, *, run: str, runs: str | None = None, budget_usd: float | None = None) -> DspySession: ...

    @overload
    def session(self, *, ttl_s: float = 30.0, metadata: Mapping[str, str] | None = None) -> BlockingSession: ...

    def session(
        self,
        *,
        run: str | None = None,
        runs: str | None = None,
        budget_usd: float | None = None,
        ttl_s: float = 30.0,
        metadata: Mapping[str, str] | None = None,
    ) -> DspySession | BlockingSession:
        """Return a session for use in a `with` block.

        With `run`, it records each forward call of remote DSPy programs, so a rerun repeats none. `runs` is the store,
        as for `evaluate`; the default is the user's store. `budget_usd` caps all its requests to mesh models.

        Without `run`, it works like `Node.session`: its variables are removed when it ends.
        """
        if run is not None:
            make = self._dspy("session").DspySession
            recorded: DspySession = make(self._linked(), run, runs, self._node.mesh_id, budget_usd=budget_usd)
            return recorded
        if budget_usd is not None:
            raise InvalidInput('a budget needs a named run; write session(run="NAME", budget_usd=…)')
        return BlockingSession(self._run, self._node.session(ttl_s=ttl_s, metadata=metadata))

    def hold(
        self, name: str, *, ttl_s: float = 30.0, timeout_s: float | None = None
    ) -> AbstractContextManager[BlockingHolderSession]:
        """Wait to become the only holder of a name, for the length of a `with` block; see `Node.hold`.

        Blocking code cannot be canceled, so the block must read `session.alive`.

        Args:
            name: the name of the lock or role.
            ttl_s: how many seconds the name stays taken if this process dies.
            timeout_s: the longest wait; 0 tries once, and None waits forever.

        Raises:
            MeshTimeout: the name was still taken after `timeout_s`.
            InvalidInput: the name or a duration is invalid.
            ConfigError: `connect` has found no mesh, and was not given `seeds=()`.

        Examples:
            >>> with meshnode.connect() as mesh, mesh.hold("scheduler", timeout_s=30) as session:
            ...     session.alive
            True
        """
        if self._is_private_unasked:
            raise ConfigError(
                f"connect() has joined no mesh, so other processes could hold {name!r} too; give it a seed, set "
                f"{SEEDS_VARIABLE}, or run `meshnode up`; for a private mesh, pass seeds=(), or give `exec` --no-mesh"
            )
        return BlockingHold(self._run, self._node.hold(name, ttl_s=ttl_s, timeout_s=timeout_s), self._thread_holds)

    def slots(self) -> int:
        """Return how many programs the mesh can run concurrently: a good thread count for `dspy.Evaluate`.

        Without other nodes, this is `worker_threads`.
        """
        slots = sum(member.slots for member in self._serving_members())
        return slots or (self._node.config.worker_threads if self._is_alone() else 1)

    def _threads(self) -> int | None:
        """Return the thread count for a DSPy evaluation, or None for DSPy's default."""
        config = self._node.config
        if self._is_alone():
            return config.worker_threads if "worker_threads" in config.model_fields_set else None
        slots = self.slots()
        return slots + max(1, slots // 4)  # a few extra threads hide the round trip

    def _is_alone(self) -> bool:
        return not self._serving_members()

    def _serving_members(self) -> list[Member]:
        members = self._run(call_now(self._node._app_mesh.members))
        return [member for member in members if member.programs and member.state == "alive"]

    def call(
        self,
        peer: str,
        method: str,
        args: Any = None,
        *,
        timeout_s: float | None = None,
        channel: Literal["inference", "coordination"] = "inference",
    ) -> Any:
        """Call a user handler on a peer; see `Node.call`."""
        return self._run(self._node.call(peer, method, args, timeout_s=timeout_s, channel=channel))

    def call_tool(self, peer: str, name: str, args: Mapping[str, Any], *, timeout_s: float = 30.0) -> Any:
        """Call a peer's tool; see `Node.call_tool`."""
        return self._run(self._node.call_tool(peer, name, args, timeout_s=timeout_s))

    def evaluate(self, program: str, examples: Examples, **options: Unpack[EvaluateOptions]) -> EvaluationResult:
        """Evaluate a program over the mesh and wait for the result, like `Node.evaluate`.

        `on_progress` is called on the node's thread. If every example failed, the log has the first one's error.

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
            >>> with meshnode.connect() as mesh:
            ...     result = mesh.evaluate("triage", "held_out.csv", metric="exact", state="demos.json")
            >>> result.score > 50, result.failed
            (True, 0)
        """
        self._warn_of_version(program)
        with self._warn_of_model(program, f"mesh.Evaluate(devset=…, metric=…)(mesh.remote({program!r}))"):
            result = self._run(self._node.evaluate(program, examples, **options))
        if result.failed == result.examples and result.results and (error := result.results[0].error) is not None:
            # Otherwise a script would print a score of 0.0 with no explanation.
            log.warning(f"every example of {program!r} failed", first=f"{error.type}: {error.message}")
        return result

    # DSPy integration. Raises AppError unless `meshnode[dspy]` is installed.

    def list_runs(self, limit: int = 20) -> list[Run]:
        """Return the newest stored runs of the mesh and of this machine."""
        listed = self._run(MeshRuns(self._node, "local").newest({"limit": str(limit), "whole": "1"}))
        return msgspec.convert(listed, list[Run])

    def load_run(self, run: str = LAST) -> StoredRun:
        """Open a run that any node stores, while this connection is open. Raises InvalidInput if it is unknown."""
        runs = MeshRuns(self._node, "local")
        store = RemoteRuns(lambda params: self._run(runs.query("records", params)))
        return StoredRun(store, store.load_run(run))

    def lm(self, name: str, **options: Any) -> Any:
        """Return a `dspy.LM` for a model of the mesh; `options` are passed to it.

        Equivalent to `dspy.LM("mesh/NAME")` without DSPy's retries, because the mesh retries.
        """
        return self._dspy("default_lm").mesh_lm(name, **options)

    def remote(self, name: str, program: Any = None) -> Any:
        """Return the app's program as a `dspy.Module` that runs on the mesh, or locally if there are no peers.

        Args:
            name: the name of a DSPy program of the app that was given to `connect`.
            program: a starting point, either a compiled program of the same shape or a state (a dict, JSON bytes or a
                file path); by default, its promoted state.

        Raises:
            AppError: the app has no such program, or DSPy is not installed.

        Examples:
            >>> with meshnode.connect(app="triage:app") as mesh:
            ...     triage = mesh.remote("triage", "demos.json")
            ...     triage(ticket="My password is wrong").answer
            'accounts'
        """
        kept = None
        if program is None:
            kept = self._run(KeptPromotion.fetch(self._node.mesh, name))
            program = kept.promotion.state
        made = self._dspy("proxy").remote(self._linked(), name, program, kept)
        self._warn_of_version(name)
        return made

    def local(self, program: Any) -> Any:
        """A copy of a remote program that runs in this process, to be saved or used without a mesh."""
        return self._dspy("proxy").local(program)

    def Evaluate(self, *, keep: bool = True, **options: Any) -> MeshEvaluate:  # noqa: N802 - DSPy's class name
        """Return a `dspy.Evaluate` sized to the mesh's slots, which keeps partial results on Ctrl-C.

        Without other nodes it uses `worker_threads`, or else DSPy's default. Unless `keep` is false, each evaluation is
        stored as a run, which `name` names.
        """
        made: MeshEvaluate = self._dspy("optimizers").MeshEvaluate(
            mesh_threads=self._threads, mesh_id=self._node.mesh_id if keep else None, **options
        )
        return made

    def BootstrapFewShot(self, **options: Any) -> MeshBootstrapFewShot:  # noqa: N802 - as above
        """Return a `dspy.BootstrapFewShot` that tries examples concurrently and compiles the same program."""
        made: MeshBootstrapFewShot = self._dspy("optimizers").MeshBootstrapFewShot(mesh_slots=self.slots, **options)
        return made

    def RandomSearch(self, **options: Any) -> MeshRandomSearch:  # noqa: N802 - as above
        """Return a `dspy.BootstrapFewShotWithRandomSearch` that tries seeds concurrently, with the same result."""
        made: MeshRandomSearch = self._dspy("optimizers").MeshRandomSearch(mesh_slots=self.slots, **options)
        return made

    def GEPA(self, metric: Any, **options: Any) -> MeshGEPA:  # noqa: N802 - as above
        """Return a `dspy.GEPA` that runs several reflections at a time, and validates only the best child."""
        made: MeshGEPA = self._dspy("wide_gepa").MeshGEPA(metric, mesh_threads=self._threads, **options)
        return made

    def DemoConsensus(self, metric: Any = None, **options: Any) -> DemoConsensus:  # noqa: N802 - as above
        """Return an optimizer that selects demos by consensus: `mesh.DemoConsensus(metric="exact").compile(…)`."""
        node = self._node
        make = self._dspy("consensus").DemoConsensus
        made: DemoConsensus = make(node.mesh, node.demos, node.app, self._run, metric=metric, **options)
        return made

    def share_cache(self) -> SharedCache:
        """Make DSPy in this process read and write the mesh's shared cache.

        Nodes that run programs hold the cache. Sharing ends when the mesh closes or a `with` block exits.
        """
        if self._shared_cache is not None:
            self._shared_cache.close()
        config = self._node.config
        cache: SharedCache = self._dspy("cache_setup").SharedCache(
            self._node.mesh, self._submit, loop_thread=self._loop.thread, timeout_s=config.lm_cache_timeout_s
        )
        self._shared_cache = cache
        return cache

    def dspy_statistics(self) -> dict[str, int]:
        """Return counts of forward calls by location ("mesh", "here"), sends, retries and hedges.

        A shared cache adds "cache_hits_local", "cache_hits_mesh" and related counters.
        """
        shared = {} if self._shared_cache is None else self._shared_cache.statistics()
        return {**self._linked().statistics(), **{f"cache_{name}": number for name, number in shared.items()}}

    def _linked(self) -> Link:
        if self._link is None:
            self._link = self._dspy("link").Link(
                self._node._app_mesh,
                self._node.app,
                self._submit,
                timeout_s=self._node.config.task_timeout_s,
                compare=self._node._running().work.script_check.compare,
            )
        return self._link

    @staticmethod
    def _dspy(part: str) -> Any:
        try:
            return import_module(f"meshnode.integrations.dspy.{part}")
        except ModuleNotFoundError as error:
            if error.name != "dspy":
                raise
            raise AppError("DSPy is not installed here; pip install 'meshnode[dspy]'") from None

    def optimize(self, program: str, examples: Examples, **options: Unpack[OptimizeOptions]) -> OptimizationResult:
        """Look for the best state of a program and wait for the result, like `Node.optimize`.

        Args:
            program: the name of a program that accepts a state.
            examples: the data that candidates are scored on, as for `evaluate`.
            **options: see `OptimizeOptions`.

        Raises:
            InvalidInput: there is nothing to vary, or the strategy is unknown.
            BudgetUsedUp: not even the base was scored.
            MeshError: every example failed because of a missing key, model or file; or as in `evaluate`.

        Examples:
            >>> with meshnode.connect() as mesh:
            ...     result = mesh.optimize("triage", "support.csv", metric="exact", max_trials=4, budget_usd=1)
            >>> result.score > result.base_score
            True
        """
        self._warn_of_version(program)
        with self._warn_of_model(program, f"mesh.RandomSearch(metric=…).compile(mesh.remote({program!r}), trainset=…)"):
            return self._run(self._node.optimize(program, examples, **options))

    def _warn_of_version(self, program: str) -> None:
        """Warn, once per program, if nodes run a different version of it."""
        app = self._node.app
        if app is None or program in self._warned_of_version:
            return
        members = self._run(call_now(lambda: view_of_release(self._node._app_mesh, program).members()))
        if theirs := versions_of(members, program):
            self._warned_of_version.add(program)
            warn_of_version_mismatch(app, program, theirs)

    def _warn_of_model(self, program: str, instead: str) -> AbstractContextManager[object]:
        """Give the runs of a block a warning if they do not use the model configured in DSPy. It is logged once."""
        app = self._node.app
        if app is None or "dspy" not in sys.modules:
            return nullcontext()
        text = self._dspy("default_lm").other_model_warning(app, program, instead)
        if not text:
            return nullcontext()
        warnings = RunWarnings(log.warning, active_warnings.get())
        warnings.add(text, is_shown=self._warned_of_model)
        warnings.inherited = tuple(warnings)
        self._warned_of_model = True
        return warnings.until_closed()

    def run_pipeline(self, pipeline: Pipeline, inputs: Mapping[str, Any], **options: Any) -> PipelineResult:
        """Run a graph of steps over the mesh and wait for the result; see `meshnode.pipelines`."""
        return self._run(self._node.run_pipeline(pipeline, inputs, **options))

    def close(self) -> None:
        """Leave the mesh and stop the thread; safe to call twice, and from several threads."""
        if self._loop.is_inherited:  # an exiting forked child must not close its parent's mesh
            return
        if threading.current_thread() is self._loop.thread:
            raise self._loop.deadlock_error()
        with self._closing:
            if self._loop.is_closed:
                return
            self._stop_offering()
            if self._shared_cache is not None:
                self._shared_cache.close()
            try:
                for hold in self._thread_holds.entered:  # the node would wait for a block that waits for this call
                    self._run(call_now(hold.abandon))
                self._run(self._leave())
            finally:
                self._loop.close(self._leave())

    async def _leave(self) -> None:
        if self._gateway is not None:
            await self._gateway.close()
        await self._node.stop()

    def __enter__(self) -> BlockingMesh:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def _services(self) -> NodeServices | None:
        """Return the node's services for DSPy's model clients, or None in a forked child, which has no node."""
        if self._loop.is_inherited:
            return None
        models = self._node.models
        return NodeServices(
            self._submit,
            models.direct.admit,
            models.upstream,
            models.identity,
            lambda: threading.current_thread() is not self._loop.thread,
        )

    def _start_private_gateway(self) -> GatewayAddress:
        """Start a private model gateway for this process. Never blocks, so it is safe on the node's loop.

        Unlike the node's HTTP server, it keeps its address across reconnects.
        """
        self._gateway, reach = loopback_gateway(self._node.models, bind_gateway_socket())
        self._submit(self._gateway.start())
        return reach


def connect(*seeds: str, app: App | str | None = None, **settings: Any) -> BlockingMesh:
    """Join a mesh as a client, for blocking code: notebooks, scripts, DSPy.

    Without seeds, it uses those in MESHNODE_SEEDS. Without these too, it joins this machine's mesh: the one saved by
    `meshnode up` or `meshnode join`, or else that of the running nodes, such as a local cluster. If there is none, this
    process is a mesh by itself, as with `seeds=()`. Inside a job, no seeds are needed, and hosts run the app from its
    files.

    Args:
        *seeds: the gossip addresses of any members, as HOST:PORT.
        app: an App or its location, such as "app:app". Its programs run locally if no node has them.
        **settings: fields of `Config`.

    Raises:
        JoinError: no seed responded within `join_timeout_s`.
        AppError: the app does not load.
        ConfigError: this machine's mesh is down, a setting is invalid, or gevent has patched threads.

    Examples:
        >>> with meshnode.connect() as mesh:
        ...     [member.name for member in mesh.members() if member.programs]
        ['node-1', 'node-2', 'node-3']
    """
    refuse_while_loading("connect to a mesh")
    if app is not None:
        check_app(app)
        app = load_app(app) if isinstance(app, str) else app
    if seeds:
        settings["seeds"] = seeds
    config = _client_config(settings)
    mesh = BlockingMesh(config, app)
    mesh._is_private_unasked = _is_private_unasked(mesh, config, settings)
    return mesh


def _is_private_unasked(mesh: BlockingMesh, config: Config, given: Mapping[str, Any]) -> bool:
    """Return whether this client, or the command that runs it, has founded a mesh only because it found none."""
    if config.seeds:
        return is_in_job() and any(FALLBACK_TAG in member.tags for member in mesh.members())
    return not isinstance(given.get("seeds"), tuple | list)  # an empty string is more likely an unset variable


def _client_config(given: Mapping[str, Any]) -> Config:
    """Find the mesh, and leave out the variables that describe this host's node, as in a container."""
    variable_seeds = () if "seeds" in given else seeds_from_environment()
    if "seeds" in given or is_in_job():  # a job's variables have all that it needs
        found = {}
    elif variable_seeds:
        found = settings_for_variable(variable_seeds, log.warning)
    else:
        found = {"seeds": (), **settings_for_my_mesh(log.warning, "pass seeds=()")}
    config = Config(**{"port": 0, "role": "client", "http": False, **found, **given})
    is_beside_node = config.data_dir is not None and is_in_use(config.data_dir)
    if config.role == "client" and config.seeds and (variable_seeds or is_beside_node):
        return without_host_settings(config, given)
    return config


async def _start(config: Config, app: App | None) -> Node:
    node = Node(config, app=app)
    reporter = asyncio.create_task(report_join_progress(config))
    try:
        await node.start()
    finally:
        reporter.cancel()
    return node


__all__: Sequence[str] = ["BlockingMesh", "connect"]
