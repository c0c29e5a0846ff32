"""The asyncio API for jobs: `node.jobs` and its handles."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Unpack

import msgspec
import structlog

from consensus.machines.runs import ACTIVE, Action, Copy, RunRecord, RunSpec
from meshnode.cluster.security.keyfile import KeyFile, make_key
from meshnode.cluster.security.keyring import KeyRing
from meshnode.core.audit import audit, current_actor
from meshnode.detached.api import DetachedRuns, RunHandle
from meshnode.detached.chunks import chunk_parts, read_in_thread
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.local_store import LocalStore
from meshnode.detached.messages import LiveProgress
from meshnode.detached.notifications import webhook_part
from meshnode.detached.placement import can_run_code
from meshnode.detached.reused_rows import Destination, RowSource, reuse_rows
from meshnode.errors import Closed, InvalidInput, MeshError, StorageError, Unreachable
from meshnode.evaluation.run_writer import user_at_host
from meshnode.jobs import parts
from meshnode.jobs.execution import Execution, Site
from meshnode.jobs.files import save_files
from meshnode.jobs.host import JobHost, no_host
from meshnode.jobs.job_secrets import erase_secrets, erase_secrets_of_ended_jobs, seal
from meshnode.jobs.parts import KIND, JobState, json_part
from meshnode.jobs.reader import JobReader, JobResult
from meshnode.jobs.recovery import maintain_folders
from meshnode.jobs.replay.notes import choice_pages
from meshnode.jobs.replay.shared_attempt import decision_parts
from meshnode.jobs.request import JobOptions, JobRequest, Package, package
from meshnode.jobs.terms import Prices, checked_prices, prices_part, write_prices
from meshnode.jobs.workspace import remove_leftovers
from meshnode.mesh import Mesh
from meshnode.models.limits.run_budget import within_budget
from meshnode.shipping.project import project_chunks
from meshnode.storage.copies import Delta, Part, fence_of
from meshnode.storage.runs import NAME, Run, new_run, resolve_run

log = structlog.get_logger("meshnode.jobs")

FOLLOW_S = 0.1
RESTART_S = 5.0


class JobHandle(RunHandle):
    """A handle to one job. Dropping it does not affect the job."""

    @property
    def stored(self) -> JobReader:
        """The job's specification, state, log and files."""
        return JobReader(self.id, self._read)

    async def wait(self, timeout_s: float | None = None, *, keep_results: bool = True) -> JobResult:  # type: ignore[override] # each kind of run has its own result
        """Wait for the job to end, and return its exit code and files, also if its command has failed.

        Raises MeshTimeout, BudgetUsedUp, or MeshError if the job is paused or cancelled, or its command never ended.
        """
        del keep_results
        record = await self._wait_until_inactive(timeout_s)
        if record.status in ("done", "failed") and (result := await self.stored.result()).exit_code is not None:
            return result
        raise await self._not_done_error(record)

    async def logs(self, *, follow: bool = False) -> AsyncIterator[str]:
        """Yield the job's output in pieces. follow: continue until the job is no longer queued or running."""
        async for text in follow_log(self.stored, self.may_write if follow else None):
            yield text

    async def download(self, folder: str | os.PathLike[str]) -> dict[str, Path]:
        """Write the job's new and changed files into a folder, and return their paths. Older files are renamed."""
        await self._wait_until_stopped()
        return await download(self.stored, Path(folder))

    async def may_write(self) -> bool:
        """Return whether more output or files may come: the job is active, or has not finished stopping."""
        return self.status in ACTIVE or await self._is_stopping()

    async def _add_prices(self, prices: Prices) -> None:
        await self._mesh.state.barrier("linearizable")
        if self.status not in ("paused", "failed"):
            raise InvalidInput(f"job {self.id} is {self.status}; only a paused or failed job takes new prices")
        await write_prices(self._mesh, self._record(), await self.stored.prices() | checked_prices(prices))

    async def _not_done_error(self, record: RunRecord) -> MeshError:
        if record.status == "paused" and record.reason and (await self.stored.state()).progress.needs_user:
            return MeshError(
                f"run {self.id} is paused: {record.reason}; continue with `meshnode runs resume {self.id}`"
            )
        return await super()._not_done_error(record)

    async def _control(self, action: Action, budget: float | None = None) -> None:
        is_restart = budget is not None and self.status == "running" and (await self.stored.state()).is_running
        if is_restart and (await self.stored.spec()).restart == "never":
            raise InvalidInput(f"a new budget restarts job {self.id}, which has --restart never; pause it first")
        await super()._control(action, budget)


class Jobs:
    """Scripts and commands that run in the mesh, and restart from their recorded model responses."""

    def __init__(self, mesh: Mesh, detached: DetachedRuns, site: Callable[[], Site], *, slots: int) -> None:
        """site: returns this node's resources for running a job. slots: 0 unless the node accepts apps."""
        self._mesh = mesh
        self._detached = detached
        self._site = site
        self._accepts = slots > 0
        self.host = JobHost(mesh, detached.placement.for_code({}), site, slots)
        detached.register(KIND, self.host.execute, JobHandle)

    async def submit(
        self,
        command: str | Sequence[str],
        *,
        folder: str | os.PathLike[str] | None = None,
        **options: Unpack[JobOptions],
    ) -> JobHandle:
        """Submit a script, or a command with its arguments, and return once its files are durable in the mesh.

        folder: the one to ship; by default the current one. Raises InvalidInput, TooLarge, Unreachable, StorageError
        or NoLeader.
        """
        words = [os.fspath(word) for word in ([command] if isinstance(command, str | os.PathLike) else command)]
        root = None if folder is None else Path(folder)
        packed = await asyncio.to_thread(package, words, root, options, self._site().known_secrets())
        return await self.submit_stream(packed.request, _content(packed))

    async def submit_stream(self, request: JobRequest, content: AsyncIterable[bytes]) -> JobHandle:
        """Submit a job whose files arrive as a stream: their contents, concatenated in the order of the project."""
        request.check()
        webhook = None if request.notify is None else webhook_part(request.notify)
        placement, keys = self._detached.placement.for_code(request.tags), self._site().keys
        if keys is None or not any(can_run_code(one, request.tags) for one in placement.candidates()):
            raise Unreachable(f"{no_host(self._mesh, request.tags)}, or add --here")
        run, reused = await self._new_run(request)
        earlier = None if reused is None else self._mesh.state.machine.runs.get(reused.run_id)
        is_from_python = current_actor().name.startswith("unix:")  # the command line has its own warning
        if is_from_python and earlier is not None and earlier.budget and request.budget_usd is None:
            log.warning("the job has no budget, unlike the one that it reuses", run=run.run_id, reused=earlier.run_id)
        spec = RunSpec(KIND, request.title, "", 0, request.name or "", int(run.created * 1000), run.settings["by"])
        deltas = _deltas(run, request, content, reused, keys)
        await self._detached.submitter.commit(
            run,
            spec,
            request.budget_usd,
            deltas,
            placement=placement,
            webhook=webhook,
            reused=None if reused is None else _rows_of(reused),
        )
        if self._mesh.me.role == "node":  # a client's log is its user's terminal
            audit("job.submit", target=run.run_id, by=spec.by)
        return _as_job(await self._detached.submitted(run.run_id, KIND))

    async def get(self, run: str) -> JobHandle:
        """Return the handle for a job's id, for the newest run with a name, or for "last". Raises InvalidInput."""
        return _as_job(await self._detached.get(run))

    async def run_here(
        self, packed: Package, on_output: Callable[[str], None], stop: asyncio.Event | None = None
    ) -> tuple[JobReader, MeshError | None]:
        """Run a job in this process's own run store and on this machine, and return it with the error that ended it.

        stop: ends the command when set. Its last output and its files are stored, and the error is Closed.
        """
        store, keys = self._detached.store, KeyRing(KeyFile((make_key(),)))  # its secrets die with this process
        run, reused = await self._new_run(packed.request)
        async for delta in _deltas(run, packed.request, _content(packed), reused, keys):
            await store.write(run.run_id, fence_of(0), msgspec.structs.replace(delta, run=run, creates=True))
        if reused is not None:
            is_elsewhere = self._mesh.state.machine.runs.get(reused.run_id) is not None  # a copy here may be outdated
            share = None if is_elsewhere else partial(store.share_rows, run.run_id, reused.run_id)
            await reuse_rows(run, _rows_of(reused), [Destination(partial(store.write, run.run_id, fence_of(0)), share)])
        me, stop, interrupted = self._mesh.me.node_id, stop or asyncio.Event(), Closed("interrupted")
        record = RunRecord(run.run_id, RunSpec(KIND, "", "", 0), (Copy((await store.identify()).id, me),), me, epoch=1)
        writer, job = (
            CopyWriter(self._mesh, store, self._detached.placement, record),
            JobReader.in_store(store, run.run_id),
        )

        site = replace(self._site(), keys=keys, is_submitters=True)

        async def attempt() -> MeshError | None:
            try:
                async with within_budget(self._mesh, run.run_id, packed.request.budget_usd):
                    while not stop.is_set():
                        with suppress(Unreachable):  # an outage has reached the script, which a restart undoes
                            await Execution(site, run.run_id, writer, LiveProgress()).run()
                            return None
                        await asyncio.sleep(RESTART_S)
                return interrupted
            except MeshError as error:
                return error
            finally:
                await erase_secrets(store, run.run_id)

        async def is_running() -> bool:
            return not running.done()

        running = asyncio.create_task(attempt())
        stopping = asyncio.create_task(stop.wait())
        stopping.add_done_callback(lambda _: running.cancel())
        try:
            async for text in follow_log(job, is_running):
                on_output(text)
        finally:
            stopping.cancel()  # which also cancels the attempt, unless `stop` has
            await asyncio.wait([running, stopping])
        return job, interrupted if running.cancelled() else running.result()

    async def maintain(self) -> None:
        """Remove what ended jobs have left on this node, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(erase_secrets_of_ended_jobs(self._mesh, self._detached.store))
            if self._accepts:
                tasks.create_task(maintain_folders(self._site().unstored, self._mesh, self._detached))

    def remove_leftovers(self) -> None:
        """Delete the folders of the jobs that this node was preparing when it was killed. Blocks."""
        if self._accepts:
            remove_leftovers(self._site().folder)

    async def _new_run(self, request: JobRequest) -> tuple[Run, JobReader | None]:
        reused = None if request.reuse is None else await self._find(request.reuse)
        given = {NAME: request.name, "reuse": reused and reused.run_id}
        settings = {"by": request.by or user_at_host(), "project": request.project.digest}
        return new_run(
            request.title, KIND, settings | {key: value for key, value in given.items() if value}, ""
        ), reused

    async def _find(self, name: str) -> JobReader:
        """Return a job of the mesh, or else one that ran on this machine."""
        try:
            return (await self.get(name)).stored
        except InvalidInput:
            return await find_in_store(self._detached.store, name)


async def find_in_store(store: LocalStore, name: str) -> JobReader:
    """Return a job in this machine's run store, by id or name. Raises InvalidInput."""
    run = await store.call(lambda copies: resolve_run(copies, name))
    if run.kind != KIND:
        raise InvalidInput(f"run {run.run_id} is an {run.kind}, not a job; see `meshnode runs show {run.run_id}`")
    return JobReader.in_store(store, run.run_id)


async def follow_log(job: JobReader, may_write: Callable[[], Awaitable[bool]] | None = None) -> AsyncIterator[str]:
    """Yield a job's output until it has all been read. may_write: returns whether to wait for more."""
    offset = 0
    while True:
        may_grow = may_write is not None and await may_write()
        try:
            piece = await job.log(offset)
        except (Unreachable, StorageError):
            if not may_grow:
                raise
        else:
            if piece.text:
                yield piece.text
            if piece.next > offset:
                offset = piece.next
                continue
        if not may_grow:
            return
        await asyncio.sleep(FOLLOW_S)


async def download(job: JobReader, folder: Path) -> dict[str, Path]:
    """Write a job's result files into a folder; see `save_files`."""
    loop, (files, content) = asyncio.get_running_loop(), await job.open_results()

    async def next_chunk() -> bytes:
        return await anext(content, b"")

    chunks = iter(lambda: asyncio.run_coroutine_threadsafe(next_chunk(), loop).result(), b"")
    return await asyncio.to_thread(save_files, files, chunks, folder, job.run_id)


def _as_job(handle: RunHandle) -> JobHandle:
    if not isinstance(handle, JobHandle):
        raise InvalidInput(f"run {handle.id} is not a job; see `meshnode runs status {handle.id}`")
    return handle


def _rows_of(job: JobReader) -> RowSource:
    return RowSource(job.run_id, job.responses)


def _content(packed: Package) -> AsyncIterator[bytes]:
    return read_in_thread(project_chunks(packed.folder, packed.request.project))


async def _deltas(
    run: Run, request: JobRequest, content: AsyncIterable[bytes], reused: JobReader | None, keys: KeyRing
) -> AsyncIterator[Delta]:
    """Yield the writes that store a new job."""
    spec = request.spec(seed=secrets.randbits(32) if reused is None else (await reused.spec()).seed)
    described = {parts.SPEC: spec, parts.STATE: JobState(), parts.PROJECT: request.project}
    yield Delta(parts=[json_part(number, value) for number, value in described.items()])
    if prices := ({} if reused is None else await reused.prices()) | request.prices:
        yield Delta(parts=[prices_part(prices)])
    missing = request.project.size
    async for part in chunk_parts(parts.PROJECT_CHUNKS, content):
        if (missing := missing - len(part.data)) < 0:
            break
        yield Delta(parts=[part])
    if missing:
        raise InvalidInput("the job's files do not have the sizes that its project lists; submit it again")
    if reused is not None:
        if versions := await reused.part(parts.VERSIONS):
            yield Delta(parts=[Part(parts.VERSIONS, versions)])
        for page in await choice_pages(reused.part) + await decision_parts(reused):
            yield Delta(parts=[page])
    if request.secrets:  # last, so that an interrupted upload leaves none behind
        yield Delta(parts=[seal(keys, run.run_id, request.secrets)])
