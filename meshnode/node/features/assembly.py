"""Creates the components of a full node's features on top of the core, connects them and registers their cleanup.

Components never see the `Node`, only the `Mesh` facade and the `Engine` protocol.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import msgspec

from meshnode.backup.collect import Backups
from meshnode.cluster.membership.service import Membership
from meshnode.core.server_audit import serve_audit_records
from meshnode.detached.api import DetachedRuns
from meshnode.detached.children import pause_job
from meshnode.detached.execution import Engine
from meshnode.gateway.http.server import listen
from meshnode.jobs.api import Jobs
from meshnode.models.cache import TAG as LM_CACHE_TAG
from meshnode.models.cache import shard_bytes
from meshnode.models.cache.service import LmCache
from meshnode.models.cache.store import Store
from meshnode.models.routing.advertisements import EVENT
from meshnode.models.routing.advertiser import OfferGossip
from meshnode.models.service import Models
from meshnode.models.worker_socket import WorkerSocket
from meshnode.node.controllers.node_bindings import tune_cache, tune_models, tune_workers
from meshnode.node.controllers.service import Controllers
from meshnode.node.core.assembly import CoreAssembly
from meshnode.node.core.components import CoreComponents
from meshnode.node.core.events import NodeEvents
from meshnode.node.core.listeners import Profile
from meshnode.node.features.components import FEATURES, NodeComponents
from meshnode.node.features.http_setup import NodeHttp
from meshnode.node.features.job_site import job_site
from meshnode.node.features.succession import Succession
from meshnode.node.features.task_service import TaskService
from meshnode.optimization.demos import Demos
from meshnode.optimization.demos.select import RunScope
from meshnode.programs.app import App
from meshnode.programs.import_guard import refuse_while_loading
from meshnode.server.loopback_gateway import loopback_gateway
from meshnode.workers.ecosystems.service import Ecosystems


class Assembly:
    """Builds a full node. http: None if it serves no HTTP. engine: executes detached runs. run_scope: see `Demos`."""

    def __init__(
        self, core: CoreAssembly, app: App | None, http: NodeHttp | None, engine: Engine, run_scope: RunScope
    ) -> None:
        self.run_scope = run_scope
        self.core, self.app, self.http, self.engine = core, app, http, engine
        self.config, self.identity, self.mesh = core.config, core.identity, core.mesh
        self.dispatch, self.spans, self.stack = core.dispatch, core.spans, core.stack

    async def make(self, *, has_script: bool) -> NodeComponents:
        """Build all components, ready to join. Call once. Raises ConfigError or AppError.

        has_script: a script has passed the app, and may change its globals.
        """
        refuse_while_loading("start a node")
        config = self.config
        if self.app is not None:
            for name, handler in self.app.handlers.items():
                self.dispatch.serve_user(name, handler)
        work = TaskService(self.app, config, self.mesh, self.spans, self.app if has_script else None)
        declared = self.app.variables if self.app is not None else {}
        core = await self.core.make(self._profile(work.programs), declared, self.http.tls if self.http else None)
        membership = core.membership
        work.transferred_at = core.channels["inference"].transferred_at
        self._add_listeners(core.events)
        demos = Demos(
            self.mesh,
            sign=self.identity.sign,
            public_key=self.identity.public_key,
            mesh_id=lambda: membership.mesh_id or "",
            data_dir=config.data_dir,
            weights_in=lambda: core.home.state,
            scope=self.run_scope,
        )
        demos.serve()
        serve_audit_records(self.mesh)
        Backups(self.mesh, lambda: membership.mesh_id or "", config.data_dir).serve()
        controllers = None if config.role == "client" else Controllers(self.mesh, config.controllers, config.data_dir)
        lm_cache = self._lm_cache()
        models = await self._models(membership, lm_cache if self.config.lm_cache else None)
        work.price_by(models.price)
        work.decrypt_with(keys := None if core.secured is None else core.secured.ring)
        environment = await self._worker_socket(models, lm_cache)
        if core.http is not None and self.http is not None:
            environment = {**environment, **self.http.worker_gateway(core.http, self.stack).environment}
        elif self.app is not None and config.workers != 0:  # such as the node of `eval --app`
            server, address = loopback_gateway(models, self.stack.enter_context(listen("127.0.0.1", 0)))
            self.stack.push_async_callback(server.close)
            await server.start()
            environment = {**environment, **address.environment}
        ecosystems = Ecosystems(
            self.mesh,
            self.app or (None if config.accept_apps is None else App()),
            config,
            work,
            environment=environment,
            serve=self.dispatch.serve_user,
            spans=self.spans,
        )
        work.start_roles = ecosystems.start_roles
        detached = DetachedRuns(self.mesh, self.engine, lambda: core.replication.status().voters, keys)
        models.direct.on_used_up = partial(pause_job, self.mesh, detached.kind_of)
        parts = NodeComponents(
            **msgspec.structs.asdict(core),
            work=work,
            demos=demos,
            detached=detached,
            succession=Succession(self.mesh, core.replication, detached.redundancy.census),
            jobs=self._jobs(detached, models, core),
            lm_cache=lm_cache,
            models=models,
            ecosystems=ecosystems,
            controllers=controllers,
        )
        parts.features.extend(feature(parts) for feature in FEATURES)
        await self._start(parts, environment)
        return parts

    def _profile(self, programs: tuple[str, ...]) -> Profile:
        config = self.config
        return Profile(
            listen_http=listen if config.http else None,
            programs=programs,
            tags={LM_CACHE_TAG: str(int(config.lm_cache))} if config.lm_cache and config.role == "node" else {},
            accepts_apps=config.accept_apps is not None,
            default_cache=config.lm_cache is None and shard_bytes(config, has_programs=bool(programs)) > 0,
        )

    def _add_listeners(self, events: NodeEvents) -> None:
        if self.app is None:
            return
        for name, listener in self.app.event_listeners.items():
            events.on_event(name, listener)
        for name, listener in self.app.query_listeners.items():
            events.on_query(name, listener)

    def _lm_cache(self) -> LmCache | None:
        """Create this node's cache shard, if it holds one."""
        config = self.config
        if not (size := shard_bytes(config, has_programs=self.app is not None)):
            return None
        cache = LmCache(self.mesh, Store(size), timeout_s=config.lm_cache_timeout_s)
        self.stack.push_async_callback(cache.close)
        return cache

    async def _models(self, membership: Membership, cache: LmCache | None) -> Models:
        events, node_id = membership.events, self.identity.node_id
        gossip = OfferGossip(
            broadcast=partial(events.send, EVENT),
            set_digest=membership.set_offers_digest,
            backlog=lambda: membership.statistics()["queued_events"],
        )
        models = Models(self.mesh, node_id, self.config, gossip=gossip, cache=cache, spans=self.spans)
        events.on_event(EVENT, models.peer_offers.on_advertisement)
        self.stack.push_async_callback(models.aclose)
        await models.reload()
        models.advertiser.open()
        return models

    def _jobs(self, detached: DetachedRuns, models: Models, core: CoreComponents) -> Jobs:
        config = self.config
        site = partial(job_site, config, self.mesh, models, core.variables, core.secured)
        return Jobs(self.mesh, detached, site, slots=0 if config.accept_apps is None else config.job_slots)

    async def _worker_socket(self, models: Models, cache: LmCache | None) -> Mapping[str, str]:
        """Open the worker socket, and return the environment variables that workers need to connect."""
        if self.app is None and cache is None and self.config.accept_apps is None:
            return {}
        server = WorkerSocket(models.ask, cache, cache_timeout_s=self.config.lm_cache_timeout_s, models=models)
        self.stack.push_async_callback(server.close)
        await server.open()
        return server.environment

    async def _start(self, parts: NodeComponents, environment: Mapping[str, str]) -> None:
        self.stack.push_async_callback(parts.work.close)
        self.stack.push_async_callback(parts.ecosystems.close)
        await parts.work.start(
            parts.slots.set_load, environment, offer=parts.membership.set_programs, models=parts.models
        )
        if parts.controllers is not None:
            self.stack.callback(parts.controllers.save)
            tune_workers(parts.controllers, parts.work, self.config.worker_threads)
            tune_cache(parts.controllers, parts.lm_cache if self.config.lm_cache else None)
            metrics = self.app.metrics if self.app is not None else {}
            tune_models(parts.controllers, parts.models, metrics, parts.supervisor)
        await self.core.start(parts)
        self.stack.push_async_callback(parts.detached.close)
        self.stack.push_async_callback(parts.supervisor.close)
        self.stack.push_async_callback(parts.demos.close)
        parts.demos.resume()

        def follow_version(version: str) -> None:
            parts.membership.set_app(version)
            parts.ecosystems.follow_version(version)

        parts.work.on_version(follow_version)  # before joining, so that the first exchange carries it
