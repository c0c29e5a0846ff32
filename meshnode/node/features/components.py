"""The features of a full node: their components, and their part in the node's lifecycle."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

from meshnode.core.logs import get_logger
from meshnode.detached.api import DetachedRuns
from meshnode.jobs.api import Jobs
from meshnode.jobs.unstored import refuse_if_results_stay
from meshnode.models.service import Models
from meshnode.node.controllers.service import Controllers
from meshnode.node.core.components import CoreComponents, Feature
from meshnode.node.features.job_site import evict_caches_under_pressure
from meshnode.node.features.last_host import refuse_if_last_host, unserved_programs
from meshnode.node.features.succession import Succession
from meshnode.node.features.task_service import TaskService
from meshnode.optimization.demos import Demos
from meshnode.server.exposure import exposures
from meshnode.server.health import model_health
from meshnode.usage import Tally, use_of
from meshnode.workers.ecosystems.service import Ecosystems

if TYPE_CHECKING:
    from meshnode.models.cache.service import LmCache
    from meshnode.models.request_types import Origin

log = get_logger("meshnode.components")


class NodeComponents(CoreComponents, frozen=True, kw_only=True):
    """The core's components, and those that `meshnode.node.features.assembly` adds."""

    work: TaskService
    demos: Demos
    detached: DetachedRuns
    succession: Succession
    jobs: Jobs
    lm_cache: LmCache | None  # None: this node holds no cache shard
    models: Models
    ecosystems: Ecosystems
    controllers: Controllers | None  # None for clients


class _NodeFeature(Feature):
    def __init__(self, parts: NodeComponents) -> None:
        self._parts = parts


class _Http(_NodeFeature):
    async def start(self) -> None:
        for exposure in exposures(self._parts.config):
            log.warning(f"{exposure.problem}; {exposure.advice}")


class _Workers(_NodeFeature):
    async def start(self) -> None:
        parts = self._parts
        parts.work.follow(parts.home.state, parts.variables.all)
        await parts.ecosystems.start(parts.home.state, parts.variables.all)
        if parts.config.role == "node" and (parts.config.accept_apps or parts.config.data_dir):
            parts.supervisor.start("releases", parts.work.releases.run)

    async def evacuate(self, *, force: bool) -> None:
        if not force:
            await refuse_if_last_host(self._parts.work.mesh, self._parts.models.own)

    def withdraw(self) -> None:
        self._parts.work.withdraw()

    async def drain(self) -> None:
        limit_s = self._parts.config.leave_timeout_s
        await asyncio.gather(self._parts.work.drain(limit_s), self._parts.ecosystems.drain(limit_s))

    def health(self) -> dict[str, Any]:
        work, ecosystems = self._parts.work, self._parts.ecosystems
        workers, usage = work.statistics(), Tally()
        usage.add(map(use_of, (*work.models(), *ecosystems.models.describe())))
        unserved = unserved_programs(self._parts.work.mesh)
        return {
            "workers": {"status": "degraded" if workers.get("given_up") else "ok", **workers},
            "model": model_health(usage.describe()),
            "ecosystems": ecosystems.health(),
            **({"programs": {"status": "degraded", "problem": unserved}} if unserved else {}),
        }


class _Models(_NodeFeature):
    async def start(self) -> None:
        models, supervisor = self._parts.models, self._parts.supervisor
        supervisor.start("track peers' models", models.track_peers)
        supervisor.start("repair peers' models", models.peer_offers.repair)
        supervisor.start("own models", models.run_advertiser)
        supervisor.start("spend replication", models.replicate_spend)
        if self._parts.config.discover_models:
            supervisor.start("discover local models", models.run_discovery)

    def withdraw(self) -> None:
        self._parts.models.withdraw(self._is_from_running_task)

    def _is_from_running_task(self, origin: Origin) -> bool:
        # A thread that a program started may know only its program or run, not its task.
        return bool(origin.mark or origin.run or origin.program) and self._parts.requests() > 0

    def in_flight(self) -> int:
        return self._parts.models.in_flight + len(self._parts.models.limits.abandoned)

    async def hand_over(self) -> None:
        await self._parts.models.drain(self._parts.config.leave_timeout_s)

    def health(self) -> dict[str, Any]:
        cache = self._parts.lm_cache
        return {} if cache is None else {"lm_cache": {"status": "ok", **cache.statistics()}}

    def serves_peers(self) -> bool:
        return bool(self._parts.models.own)

    def holds_state(self) -> bool:
        return any(total.money for total in self._parts.models.spending.totals.values())


class _Runs(_NodeFeature):
    """Detached runs, which include jobs."""

    async def start(self) -> None:
        parts = self._parts
        if parts.config.role == "node":
            await asyncio.to_thread(parts.jobs.remove_leftovers)
            parts.supervisor.start("secrets of jobs", parts.jobs.maintain)
            parts.supervisor.start("detached runs", parts.detached.ownership.watch_records)
            parts.supervisor.start("copies of runs", parts.detached.redundancy.maintain)
            parts.supervisor.start("census of copies", parts.detached.redundancy.census.maintain)
            parts.supervisor.start("readiness", parts.succession.run)
            parts.supervisor.start("follow-up of runs", parts.detached.follow_up.run)
            if (root := parts.config.accept_apps) is not None:
                parts.supervisor.start("caches of jobs", partial(evict_caches_under_pressure, root))

    async def evacuate(self, *, force: bool) -> None:
        if not force:
            await asyncio.to_thread(refuse_if_results_stay, self._parts.config.accept_apps)
        await self._parts.detached.redundancy.hand_over(force=force)

    def health(self) -> dict[str, Any]:
        if self._parts.config.role != "node":
            return {}
        waiting = self._parts.succession.problem()
        return {"copies": self._parts.detached.redundancy.health() | ({"not_ready": waiting} if waiting else {})}

    def withdraw(self) -> None:
        self._parts.detached.ownership.drain()

    def is_busy(self) -> bool:
        return bool(self._parts.detached.ownership.progress)

    async def interrupt(self) -> None:
        await self._parts.detached.ownership.close()


class _Controllers(_NodeFeature):
    async def start(self) -> None:
        if self._parts.controllers is not None:
            self._parts.supervisor.start("controllers", self._parts.controllers.run)

    def health(self) -> dict[str, Any]:
        return {} if self._parts.controllers is None else {"controllers": self._parts.controllers.health()}


#: In the order in which they start.
FEATURES = (_Http, _Workers, _Models, _Runs, _Controllers)
