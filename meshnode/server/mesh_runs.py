"""Routes queries on stored runs to the nodes that hold them. A node serves its peers only the runs of their mesh."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, ClassVar, Literal, NamedTuple, TypeAlias

import msgspec

from consensus.machines.runs import RunRecord
from meshnode.core.actor import current_user
from meshnode.core.fan_out import request_all
from meshnode.core.server_audit import audit_on_server
from meshnode.detached.status import catch_up
from meshnode.errors import InvalidInput, MeshError, Unreachable
from meshnode.evaluation.results import Spent
from meshnode.evaluation.spending import spent_by_run, updated_totals
from meshnode.mesh import Request
from meshnode.runs.titles import shown_program
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import to_json
from meshnode.storage.remote import RemoteRuns
from meshnode.storage.run_liveness import MESH_STATUS
from meshnode.storage.runs import LAST, MESH, NAME, Run, is_generated_id, user_in

QUERY_TIMEOUT_S = 30.0
LIST_S = 2.0  # a node that takes longer is left out of the list
LOCATE_S = 10.0
MAX_LOCATIONS = 256

#: "upload": what an interrupted submission has left in the run stores.
Form: TypeAlias = Literal["attached", "detached", "upload"]


class QueryRuns(Request[bytes], array_like=True, frozen=True):
    """Query of a peer's stored runs. The reply is JSON."""

    command: ClassVar[str] = "mesh.observe.runs"
    reply: ClassVar[type[bytes]] = bytes

    question: str
    given: dict[str, str]


class IdentifiedRun(NamedTuple):
    """A run's id and form. form: None if no reachable node has it."""

    run_id: str
    form: Form | None
    record: RunRecord | None = None


class MeshRuns:
    """The stored runs of a whole mesh, filtered by who is asking.

    "peer" sees only the runs made in this mesh. "remote", an HTTP client on another host, also sees this store's runs
    from releases that recorded no mesh. "local" sees this whole store.
    """

    def __init__(self, node: ServedNode, audience: Literal["peer", "remote", "local"]) -> None:
        self._node = node
        self._mesh = node.mesh
        self._audience = audience
        self._locations: dict[str, str] = {}  # run id -> node id, so that paging does not query every node

    def serve(self) -> None:
        """Register the handler for peers' queries."""
        self._mesh.serve(QueryRuns, lambda message, _caller: self._query_local(message.question, message.given))

    async def newest(self, params: Mapping[str, str], only: Collection[str] | None = None) -> list[dict[str, Any]]:
        """List the newest runs of all responsive nodes, or of this one and `only`. A run with copies appears once."""
        runs = await self._newest(params, only)
        await self._update_totals([run for run in runs if (run.get("spent") or {}).get("lacks")])
        return runs

    async def _newest(self, params: Mapping[str, str], only: Collection[str] | None = None) -> list[dict[str, Any]]:
        records, me = await self._records(), self._mesh.me.node_id
        lists = {me: await self._query_local("list", params), **await self._query_peers("list", params, LIST_S, only)}
        names = {member.node_id: member.name for member in self._mesh.members()}
        copies: dict[str, dict[str, Any]] = {}  # by run and node
        for node, listed in lists.items():
            for run in msgspec.json.decode(listed):
                copies.setdefault(run["run_id"], {})[node] = run
        runs = []
        for run, found in copies.items():
            if (record := records.get(run)) is None or record.status != "deleted":
                node = next(one for one in (*_holders(record), *found) if one in found)
                runs.append({**_for_display(found[node], record), "node": node, "node_name": names.get(node)})
        ordered = sorted(runs, key=lambda run: (run["created"], run["run_id"]), reverse=True)
        return ordered[: int(params.get("limit", 100))]  # validated by the local query

    async def find(self, run: str) -> str:
        """Translate a name or "last" into the id of the newest such run. An id or an unknown name is returned as it is.

        Detached runs are ordered by the replicated log, whatever their submitters' clocks said, and count even while
        their copies are down. "last" is the caller's own newest run, or else anybody's.
        """
        if is_generated_id(run):
            return run
        if run == LAST and (user := current_user()) and (own := await self._find(run, user)) != run:
            return own
        return await self._find(run, "")

    async def _find(self, run: str, user: str) -> str:
        """Like `find`, among one user's runs, or among all if `user` is empty."""
        params = {"limit": "5" if run == LAST else "200", "match": run, "user": user}
        listed = [one for one in await self._newest(params) if user in ("", user_in(one.get("by")))]
        if any(one["run_id"] == run for one in listed):
            return run
        records = await self._records()
        named = (one for one in listed if run in (LAST, one.get(NAME)) and one["run_id"] not in records)
        found = [(one["created"], one["run_id"]) for one in named]
        detached = [one for one in records.values() if run in (LAST, one.spec.name) and one.status != "deleted"]
        detached = [one for one in detached if user in ("", user_in(one.spec.by))]
        detached = [one for one in detached if run != LAST or self._node.detached.may_be_last(one)]
        found += [(one.spec.created_ms / 1000, one.run_id) for one in detached[-1:]]
        return max(found)[1] if found else run

    async def find_here(self, run: str) -> str:
        """Like `find`, for resuming. Raises InvalidInput if the run that is meant is stored on another machine."""
        if (found := await self.find(run)) != run:
            try:
                await self._query_local("rows", {"run": found})  # selects no row
            except InvalidInput:
                raise InvalidInput(
                    f"{run!r} means run {found}, which another machine stores; resume it there, or give a run's id"
                ) from None
        return found

    async def query(self, query: str, params: Mapping[str, str], node: str = "") -> bytes:
        """Run a query where `params["run"]` is stored. node: a hint. Raises InvalidInput for an unknown run."""
        run, record = await self.resolve(params["run"])
        params = {**params, "run": run}
        has_status = query == "run" or (query == "records" and params.get("kind", "run") == "run")
        for holder in _holders(record):
            with suppress(MeshError):
                response = await self._query_node(holder, query, params)
                return await self._shown(response, record) if has_status else response
        # Other nodes may share a holder's database. An unlisted copy may be stale, so it reports its own status.
        try:
            response = await self._query_any(query, params, node)
            return await self._shown(response, None) if has_status else response
        except InvalidInput:
            if record is None and (problem := self._mesh.state.freshness.problem):
                raise Unreachable(f"no reachable node has run {run}, and {problem}") from None
            if record is None:
                raise
            if not {self._mesh.me.node_id, *self._peers()}.intersection(_holders(record)):
                raise Unreachable(f"all nodes with a copy of run {run} are down; start one of them") from None
            try:
                await self._query_any("rows", {"run": run}, node)  # selects no row
            except InvalidInput:
                raise InvalidInput(
                    f"there is no run {run!r} in its nodes' run stores, which are outside their data directories; "
                    "put those back, or use `meshnode restore` with a file from `meshnode backup`"
                ) from None
            raise

    async def _shown(self, response: bytes, record: RunRecord | None) -> bytes:
        run = _for_display(msgspec.json.decode(response), record)
        await self._update_totals([run], run["run_id"])
        return to_json(run)

    async def _update_totals(self, runs: list[dict[str, Any]], only: str = "") -> None:
        """Add the spend that has arrived since detached runs were stored, in place. only: as for `spent_by_run`."""
        detached = (run for run in runs if self._mesh.state.machine.runs.get(run["run_id"]))
        parts = [(run["run_id"], part) for run in detached for part in (run, run.get("summary") or {})]
        parts = [(run_id, part) for run_id, part in parts if part.get("spent")]
        recorded = await spent_by_run(self._mesh, only, is_exact=False) if parts else {}
        for run_id, part in parts:
            stored = msgspec.convert(part["spent"], Spent)
            totals = updated_totals(self._mesh, stored, part.get("cost_usd"), recorded.get(run_id))
            part.update(totals, spent=totals["spent"].to_json())

    async def compare(self, params: Mapping[str, str], node: str = "") -> bytes:
        """Compare `run` with `other`, which may be stored on another node."""
        if all([(await self.resolve(params[name])) == (params[name], None) for name in ("run", "other")]):
            with suppress(InvalidInput, Unreachable):  # no rows are transferred if one node has both
                return await self.query("beside", params, node)
        loop = asyncio.get_running_loop()

        def fetch(page: dict[str, str]) -> bytes:
            return asyncio.run_coroutine_threadsafe(self.query("records", page), loop).result(2 * QUERY_TIMEOUT_S)

        def compare() -> bytes:
            from meshnode.server.run_queries import compare_remote

            return to_json(compare_remote(RemoteRuns(fetch), params))

        # Its own thread: it waits for local queries, which need the default executor.
        executor = ThreadPoolExecutor(1, thread_name_prefix="compare")
        try:
            return await loop.run_in_executor(executor, compare)
        finally:
            executor.shutdown(wait=False)

    async def _records(self) -> dict[str, RunRecord]:
        """Return the records of detached runs by id. Stored runs stay readable without a leader."""
        with suppress(MeshError):
            await self._mesh.state.synced(LIST_S)
            return {record.run_id: record for record in self._mesh.state.machine.runs}
        return {}

    async def resolve(self, run: str) -> tuple[str, RunRecord | None]:
        """Like `find`, with the record of a detached run. Raises InvalidInput if it was deleted."""
        run = await self.find(run)
        if (record := (await self._records()).get(run)) is not None and record.status == "deleted":
            raise InvalidInput(f"run {run} was deleted; `meshnode runs list` shows the others")
        return run, record

    async def identify(self, name: str) -> IdentifiedRun:
        """Like `resolve`, with the run's form."""
        is_current = await catch_up(self._mesh)
        run_id, record = await self.resolve(name)
        if record is not None:
            return IdentifiedRun(run_id, "detached", record)
        try:
            response = await self._query_any("records", {"run": run_id}, "")
        except InvalidInput, Unreachable:
            return IdentifiedRun(run_id, None)
        run = msgspec.json.decode(response, type=Run)
        if not run.settings.get("detached") or run.settings.get(MESH) != self._node.ready["mesh_id"]:
            # Of another mesh's run, too, only the stored copy is known here.
            return IdentifiedRun(run_id, "attached")
        if not is_current or await self._node.detached.submitter.is_in_flight(run_id):
            return IdentifiedRun(run_id, "detached")
        await self._mesh.state.barrier("linearizable")  # its submission may have just ended
        if (record := self._mesh.state.machine.runs.get(run_id)) is not None:
            return IdentifiedRun(run_id, "detached", record)
        if run.state != "running":  # it will get its lost record back
            return IdentifiedRun(run_id, "attached")
        return IdentifiedRun(run_id, "upload")

    async def discard_upload(self, name: str) -> str:
        """Delete the copies of an interrupted submission, and return its id. Raises InvalidInput for any other run."""
        found = await self.identify(name)
        run_id = found.run_id
        if found.form != "upload":
            raise InvalidInput(f"run {run_id} is not a broken upload; see `meshnode runs status {run_id}`")
        await self._node.detached.submitter.discard(run_id)
        await audit_on_server(self._mesh, "run.delete", target=run_id)
        return run_id

    async def _query_any(self, query: str, params: Mapping[str, str], hint: str) -> bytes:
        """Try the likely nodes, then search the mesh."""
        run, errors = params["run"], []
        for node in filter(None, dict.fromkeys([self._locations.get(run), hint, self._mesh.me.node_id])):
            try:
                return await self._query_node(node, query, params)
            except MeshError as error:
                errors.append(error)
        for node in await self._query_peers("rows", {"run": run}, LOCATE_S):  # selects no row
            if len(self._locations) >= MAX_LOCATIONS:
                self._locations.clear()
            self._locations[run] = node
            return await self._query_node(node, query, params)
        raise errors[-1]

    def _peers(self) -> list[str]:
        me = self._mesh.me.node_id
        return [one.node_id for one in self._mesh.members() if one.state == "alive" and one.node_id != me]

    async def _query_peers(
        self, query: str, params: Mapping[str, str], timeout_s: float, only: Collection[str] | None = None
    ) -> dict[str, bytes]:
        """Return the responses by node id, skipping peers that are down, busy or too old."""
        peers = [peer for peer in self._peers() if only is None or peer in only]
        return (await request_all(self._mesh, peers, QueryRuns(query, dict(params)), timeout_s=timeout_s)).replies

    async def _query_node(self, node: str, query: str, params: Mapping[str, str]) -> bytes:
        if node == self._mesh.me.node_id:
            return await self._query_local(query, params)
        if node not in self._peers():
            raise Unreachable("the node that stores this run is down; start it")
        return await self._mesh.request(node, QueryRuns(query, dict(params)), timeout_s=QUERY_TIMEOUT_S)

    async def _query_local(self, query: str, params: Mapping[str, str]) -> bytes:
        own = {str(self._node.ready["mesh_id"])} - {""}  # empty while joining
        meshes = {"peer": own, "remote": own | {""}, "local": None}[self._audience]

        def execute() -> bytes:
            from meshnode.server.run_queries import execute_query  # most nodes never need SQLAlchemy

            return to_json(execute_query(query, params, meshes))

        return await asyncio.to_thread(execute)


def _holders(record: RunRecord | None) -> list[str]:
    return [] if record is None else [copy.node for copy in record.copies]


def _for_display(run: dict[str, Any], record: RunRecord | None) -> dict[str, Any]:
    """Redact a run's program, and take a detached run's status from its record.

    A copy does not know whether its owner is alive.
    """
    run = {**run, "program": shown_program(run["kind"], run["program"])}
    if record is None:
        return run
    summary = {**(run.get("summary") or {}), MESH_STATUS: record.status}
    if record.reason:
        summary["reason"] = record.reason
    return {**run, "standing": record.status, "go_on": None, "summary": summary}
