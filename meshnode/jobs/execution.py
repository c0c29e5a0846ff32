"""One attempt at a job:

    check out the files -> build the environment -> open the gateway -> run the command

The output, the changed files and the state are stored throughout. A write that fails means that the attempt is fenced,
which ends it.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import math
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import replace

from consensus.machines.runs import sweep_of
from meshnode.cluster.security.keyring import KeyRing
from meshnode.core.actor import JOB_USER_VARIABLE
from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.core.run_warnings import OUTCOME_WARNINGS, RunWarnings, active_warnings
from meshnode.core.text.counts import counted
from meshnode.core.text.redaction import secrets_of
from meshnode.detached.children import CHECKPOINT_VARIABLE
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.messages import LiveProgress
from meshnode.detached.ownership import is_final
from meshnode.errors import AppError, InvalidInput, MeshError, StorageError
from meshnode.evaluation.spending import spent_on
from meshnode.jobs import parts
from meshnode.jobs.attempt import Attempt, ReplayReport
from meshnode.jobs.changes import Scanner
from meshnode.jobs.downloads import link_downloads, trim_downloads
from meshnode.jobs.evaluations import EvaluationFile
from meshnode.jobs.job_secrets import unseal
from meshnode.jobs.kept_files import KeptFiles
from meshnode.jobs.log import PAGE_BYTES, JobLog
from meshnode.jobs.notebooks import NOTEBOOK_PACKAGES, notebook_command
from meshnode.jobs.parts import JobSpec, JobState, json_part
from meshnode.jobs.process import Ending, Launch, run_command
from meshnode.jobs.reader import JobReader
from meshnode.jobs.replay.attempt_gateway import AttemptGateway, open_attempt_gateway
from meshnode.jobs.replay.server_checks import job_processes
from meshnode.jobs.replay.shared_attempt import SharedAttempt
from meshnode.jobs.result_list import UnstoredFiles
from meshnode.jobs.result_parts import ResultParts
from meshnode.jobs.results import AttemptResults
from meshnode.jobs.score_file import read_score
from meshnode.jobs.startup._meshnode_redirect import GATEWAY_VARIABLE
from meshnode.jobs.terms import stored_terms
from meshnode.jobs.unseen_connections import UnseenConnections
from meshnode.jobs.unstored import UnstoredFolders
from meshnode.jobs.verdict import JobVerdict, caveats
from meshnode.jobs.workspace import TAGS_VARIABLE, WORKDIR_VARIABLE, Workspace, home_variables, install_hooks
from meshnode.mesh import Mesh
from meshnode.models.gateway_address import KEY_VARIABLE
from meshnode.models.limits.run_budget import account_of_run, budgeted_runs
from meshnode.models.service import Models
from meshnode.shipping.disk_cache import run_to_completion
from meshnode.shipping.dotenv_files import defined_names, is_dotenv
from meshnode.shipping.overlay import Environment
from meshnode.shipping.project import Project
from meshnode.shipping.project_cache import ProjectCache, write_project
from meshnode.shipping.versions import Versions
from meshnode.storage.copies import Delta
from meshnode.storage.run_owner import run_by_us
from meshnode.storage.runs import State, user_in

FLUSH_S = 0.1
EVALUATIONS_S = 1.0
HEARTBEAT_S = 3.0  # a silent job also writes, and so learns that it is fenced

Command: TypeAlias = Callable[[], Coroutine[Any, Any, Ending]]


@dataclass(frozen=True, kw_only=True)
class Site:
    """The resources with which a host runs jobs.

    folder: links to the workspaces. max_bytes: bounds each of them. mesh_variables: let a job join the host's mesh.
    known_secrets: those of its configuration, which are never shipped. is_submitters: jobs see this user's home.
    """

    name: str
    folder: Path
    max_bytes: int
    cache: ProjectCache
    keys: KeyRing | None
    mesh: Mesh
    models: Models
    mesh_variables: Callable[[], Mapping[str, str]]
    known_secrets: Callable[[], ConfiguredSecrets]
    is_submitters: bool = False

    @property
    def downloads(self) -> Path:
        """The folder of the downloads that its jobs share."""
        return self.folder.with_name("downloads")

    @property
    def unstored(self) -> UnstoredFolders:
        """The workspaces that stay on this host."""
        return UnstoredFolders(self.folder)


class Execution:
    """Runs one attempt, and writes its log, state and results."""

    _spec: JobSpec
    _state: JobState
    _log: JobLog
    _verdict: JobVerdict
    _evaluations: EvaluationFile

    def __init__(self, site: Site, run_id: str, writer: CopyWriter, live: LiveProgress) -> None:
        self._site = site
        self._run_id = run_id
        self._writer = writer
        self._live = live
        self._warnings = RunWarnings(parent=active_warnings.get())
        self._job = JobReader.in_store(writer.store, run_id)
        self._workspace = Workspace(site.folder / run_id)
        self._gateway: AttemptGateway | None = None
        self.shared: SharedAttempt | None = None
        self._activity = "preparing its files and packages"
        self._is_finishing = False  # the command has ended, or is being ended
        self._has_started = self._has_succeeded = False
        self._has_warned_of_bypass = False
        self._checkpoint_at = 0.0
        self._has_command_ended = asyncio.Event()
        self._is_over = asyncio.Event()
        self._counted_at = time.monotonic()

    async def run(self, *, is_stopped_by_user: Callable[[], bool] = lambda: False) -> None:
        """Return if the command succeeds.

        Raises AppError if it or its installation fails, and otherwise whatever interrupted the attempt.
        """
        with self._warnings.until_closed():
            await self._run(is_stopped_by_user)

    async def _run(self, is_stopped_by_user: Callable[[], bool]) -> None:
        await self._begin()
        work, flushing = asyncio.create_task(self._work()), asyncio.create_task(self._flush_until_over())
        outcome: State = "stopped"
        try:
            try:
                await asyncio.wait([work, flushing], return_when=asyncio.FIRST_COMPLETED)
            except asyncio.CancelledError:
                if not self._is_finishing:
                    raise
                # Nothing is left to stop, and an interruption would lose the results.
                await asyncio.wait([work, flushing], return_when=asyncio.FIRST_COMPLETED)
            finally:
                work.cancel()
                await asyncio.gather(work, return_exceptions=True)
            if flushing.done():
                flushing.result()
            work.result()
            outcome = "done"
        except MeshError as error:
            if not is_final(error) and not (self._spec.restart == "never" and self._state.is_running):
                self._log.add_note(f"stopped: {error}")
                raise
            outcome = "stopped" if self._is_interrupted() else "failed"
            self._state.reason = self._log.redaction.text(str(error))
            raise AppError(self._state.reason) from None
        finally:
            self._state.is_running &= outcome not in ("done", "failed") and not is_stopped_by_user()
            self._is_over.set()
            await self._end(outcome, flushing)

    def _is_interrupted(self) -> bool:
        """Return whether the user has sent the command a signal, so that its exit code is not a failure."""
        return False

    async def _begin(self) -> None:
        self._spec, before = await self._job.spec(), await self._job.state()
        self._log = JobLog(before.log_bytes, await self._job.log_page(before.log_bytes // PAGE_BYTES) or b"")
        self._state = JobState(
            attempts=before.attempts + 1, host=self._site.name, seconds=before.seconds, log_bytes=before.log_bytes
        )
        self._state.receipt = before.receipt
        run = await self._writer.store.call(lambda store: store.load_run(self._run_id))
        self._warnings.restore(run.summary, is_shown=True)
        stored = await self._writer.store.call(lambda store: store.load_checkpoint(self._run_id))
        self._evaluations = EvaluationFile(stored, self._spec.score or "")
        self._verdict = JobVerdict(before)
        if self._verdict.is_stalled or (before.is_running and self._spec.restart == "never"):
            self._state = before
        elif before.attempts:
            self._log.add_note(f"attempt {self._state.attempts} starts on {self._site.name}")
        if self._state is not before:
            self._verdict.begin(self._state)
        await self._store(await self._run_record("running"))

    async def _work(self) -> None:
        spec, site = self._spec, self._site
        self._verdict.check_restart(self._state)
        if self._state.is_running:
            raise AppError(
                f"its attempt on {self._state.host} was interrupted, and --restart never forbids another; "
                f"check its side effects before you repeat it"
            )
        spec, project, content = await self._job.open_project(site.keys)
        spec, secrets = unseal(site.keys, self._run_id, spec, await self._job.part(parts.SECRETS))
        self._spec = spec
        self._log.hide([*secrets.values(), *spec.argument_secrets])
        async with AsyncExitStack() as stack:
            stack.push_async_callback(run_to_completion, self._leave_workspace)
            environment = await self._prepare(project, content(), stack)
            results, self._has_started = await self._open_results(project), True
            storing = asyncio.create_task(results.store_until(self._has_command_ended))
            stack.push_async_callback(self._finish_results, results, storing)
            attempt = dataclasses.replace(
                await self._attempt(secrets),
                dotenv_names=await asyncio.to_thread(defined_names, self._dotenv_files(project)),
                folders={
                    "root": self._workspace.root,
                    "project": self._workspace.project,
                    "tmp": self._workspace.temporary,
                },
                notes=self._workspace.root / "replay",
            )
            gateway = self._gateway = await stack.enter_async_context(
                open_attempt_gateway(site.models, site.mesh, attempt)
            )
            self._log.hide(secrets_of(gateway.environment))
            keys = dict.fromkeys(project.key_names, gateway.environment[KEY_VARIABLE])
            launch = self._launch(environment, keys | secrets, gateway, user_in(attempt.terms.by))
            command = partial(run_command, launch, self._log, lambda: not self._writer.is_lost)
            if self._has_budget():
                processes = partial(job_processes, gateway.environment[GATEWAY_VARIABLE])
                unseen = UnseenConnections(processes, gateway.notes, (), spec.direct, {**spec.env, **secrets})
                stack.push_async_callback(self._warn_of_bypass, unseen)
                stack.callback(asyncio.create_task(self._watch_connections(unseen)).cancel)
            ending = await self._run_watched(attempt, gateway, command)
            if spec.score and self._has_succeeded:
                await self._read_score(spec.score, project)
        if results.problem and not ending.reason:
            ending = Ending(1, f"the command succeeded, but {results.problem}")
        await self._conclude(ending, gateway)

    async def _attempt(self, secrets: Mapping[str, str]) -> Attempt:
        spec = self._spec
        return Attempt(
            run_id=self._run_id,
            number=self._state.attempts,
            seed=spec.seed,
            secrets=secrets,
            argument_secrets=spec.argument_secrets,
            env=spec.env,
            direct=spec.direct,
            checkpoint_at=self._checkpoint_at,
            store=self._writer.store,
            writer=self._writer,
            exact_replay=spec.exact_replay,
            terms=await stored_terms(self._writer.store, self._run_id),
            flex_for_s=spec.economy_for_s and spec.economy_for_s - self._state.seconds,
            receipt=self._state.receipt,
        )

    async def _run_watched(self, attempt: Attempt, gateway: AttemptGateway, command: Command) -> Ending:
        self._activity, self._state.is_running = "", True
        self.shared = SharedAttempt(self._site.mesh, attempt, gateway, self._log)
        with closing(self.shared), self._verdict.watching(self._state, gateway):
            await self.shared.allow_sizing()
            await self._store()  # before the first side effect
            ending = await self._run_until_interrupted(command, gateway)
        self._has_succeeded = not ending.reason
        return ending

    async def _conclude(self, ending: Ending, gateway: AttemptGateway) -> None:
        """Judge the attempt, once its gateway has closed. Raises AppError if it has failed."""
        ending = self._verdict.judge(self._state, ending)
        if not (ending.reason or gateway.report.recorded + gateway.report.requested + gateway.counts.failed):
            await self._warn_of_unseen_requests()
        self._state.exit_code = ending.code
        if ending.reason:
            raise AppError(ending.reason)

    async def _read_score(self, option: str, project: Project) -> None:
        try:
            score = await asyncio.to_thread(read_score, option, self._workspace.project, self._spec.workdir, project)
            await asyncio.to_thread(self._evaluations.set_score, score)
        except InvalidInput as error:
            self._warn(f"no score: {error}; check --score", is_outcome=True)

    def _has_budget(self) -> bool:
        mesh = self._site.mesh
        rules = mesh.state.machine.ledger.rules(account_of_run(sweep_of(self._run_id) or self._run_id))
        is_attached = mesh.state.machine.runs.get(self._run_id) is None  # a client's copy of the ledger may lag
        return rules is not None or (is_attached and (mesh.me.node_id, self._run_id) in budgeted_runs)

    async def _watch_connections(self, unseen: UnseenConnections) -> None:
        while True:
            await unseen.sample()
            await self._warn_of_bypass(unseen)

    async def _warn_of_bypass(self, unseen: UnseenConnections) -> None:
        bypass = await unseen.find_bypass()
        if bypass is not None and not self._has_warned_of_bypass:
            self._has_warned_of_bypass = True
            self._warn(f"{bypass.warning}; give its client the job's OPENAI_BASE_URL or ANTHROPIC_BASE_URL")

    async def _warn_of_unseen_requests(self) -> None:
        has_children = self.shared is not None and bool(self.shared.submissions)
        if self._has_budget() and not has_children and await spent_on(self._site.mesh, self._run_id) is None:
            self._warn(_UNSEEN, is_outcome=True)

    async def _prepare(self, project: Project, content: AsyncIterator[bytes], stack: AsyncExitStack) -> Environment:
        cache, script = self._site.cache, self._spec.script
        try:
            await asyncio.to_thread(self._workspace.create, self._spec.seed, project.outer_dotenv)
            self._evaluations.create(self._workspace.evaluations)
        except OSError as error:
            raise StorageError(f"{self._site.name} cannot write the job's files: {error.strerror}") from None
        is_kept = KeptFiles(self._spec.keep).may_include
        await asyncio.to_thread(link_downloads, self._site.downloads, self._workspace.root, is_kept)
        folder = self._workspace.project
        if project.files or project.folders:
            await write_project(project, content, folder)
        extra = NOTEBOOK_PACKAGES if _is_notebook(script) else ()
        stored = await self._job.part(parts.VERSIONS)
        earlier = None if stored is None else msgspec.json.decode(stored, type=Versions)
        building = cache.environment(
            folder, script, on_output=self._log.add_output, extra=extra, earlier=earlier, active=project.environment
        )
        environment = await stack.enter_async_context(building)
        if earlier is None or self._state.attempts == 1 or earlier.requirements != environment.versions.requirements:
            await self._store(Delta(parts=[json_part(parts.VERSIONS, environment.versions)]))
        for warning in environment.warnings:
            self._warn(warning)
        self._warn(environment.shortfall, is_outcome=True)
        if withheld := [name for name in project.withheld if name not in (*self._spec.secrets, *self._spec.env)]:
            self._log.add_note(f"withheld from .env: {', '.join(withheld)}")
        return environment

    def _dotenv_files(self, project: Project) -> list[Path]:
        inner = [self._workspace.project / one.path for one in project.files if is_dotenv(one.path)]
        return [*inner, self._workspace.root / ".env"]

    def _launch(
        self, environment: Environment, secrets: Mapping[str, str], gateway: AttemptGateway, user: str
    ) -> Launch:
        spec, workspace = self._spec, self._workspace
        variables = {
            **workspace.variables(self._run_id, spec.seed),
            **(home_variables() if self._site.is_submitters else {}),
            **self._site.mesh_variables(),
            JOB_USER_VARIABLE: user,
            TAGS_VARIABLE: json.dumps(spec.tags),
            **({WORKDIR_VARIABLE: spec.workdir} if spec.workdir else {}),
            CHECKPOINT_VARIABLE: str(self._checkpoint_at),
            **environment.variables,
            **spec.env,
            **secrets,
            **gateway.environment,
        }
        variables = install_hooks(environment, variables, workspace.project)
        command = spec.command
        if spec.script is not None:
            command = (
                notebook_command(environment, command[0])
                if _is_notebook(spec.script)
                else [environment.python, *command]
            )
        return Launch(
            command=command,
            folder=workspace.project / spec.workdir,
            environment=variables,
            writable=[workspace.root, workspace.temporary],
            max_bytes=self._site.max_bytes,
            timeout_s=spec.timeout_s,
            stdin=spec.stdin,
            workspace=workspace.root,
            lock=workspace.lock_descriptor,
            if_orphaned=(
                self._site.folder / self._run_id,
                self._site.unstored.link(self._run_id, self._state.attempts),
            ),
        )

    async def _run_until_interrupted(self, run: Command, gateway: AttemptGateway) -> Ending:
        command = asyncio.create_task(run())
        interruption = asyncio.create_task(gateway.interrupted())
        tasks: list[asyncio.Task[object]] = [command, interruption]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if interruption.done():
                raise interruption.result()
            gateway.has_succeeded = command.result().code == 0
        finally:
            self._is_finishing = True
            gateway.stop_spending()
            for task in tasks:
                task.cancel()
            while not all(task.done() for task in tasks):
                with suppress(asyncio.CancelledError):  # its folder must outlive it, also if the node stops meanwhile
                    await asyncio.wait(tasks)
        return command.result()

    async def _open_results(self, project: Project) -> AttemptResults:
        number, stored = self._state.attempts, ResultParts(self._writer, self._run_id)
        await stored.load(number - 1)
        kept, root, folders = KeptFiles(self._spec.keep), self._workspace.root, self._site.unstored
        try:
            restored = await kept.restore(stored.read, stored.listed.files, root, self._warn)
            count = len(restored)
            if any(one.attempt == number - 1 and one.count for one in stored.listed.unstored):
                count += await asyncio.to_thread(
                    kept.restore_unstored, Workspace(folders.link(self._run_id, number - 1)), root
                )
            self._workspace.attempt = number
        except OSError as error:
            raise StorageError(f"{self._site.name} cannot write the job's files: {error.strerror}") from None
        if count:
            times = [one.modified_ns / 1e9 or math.inf for one in restored]
            self._checkpoint_at = max(times) if count == len(restored) else math.inf
            self._log.add_note(f"restored {counted(count, 'kept file')}")
        report = UnstoredFiles(attempt=number, host=self._site.name, folder=str(folders.link(self._run_id, number)))
        scanner = Scanner(root, project, kept.may_include)
        return AttemptResults(stored, scanner, report, self._warn, restored)

    def _warn(self, text: str, *, is_outcome: bool = False) -> None:
        """Add a warning to the job, and mark its place in the log."""
        if text:
            self._log.add_note(f"warning: {text}")
            self._warnings.add(self._log.redaction.text(text), is_outcome=is_outcome)

    async def _finish_results(self, results: AttemptResults, storing: asyncio.Task[None]) -> None:
        self._activity = "storing its results"
        self._has_command_ended.set()
        await storing
        await results.finish(self._workspace, self._site.unstored, has_succeeded=self._has_succeeded)

    def _leave_workspace(self) -> None:
        """Delete the workspace, unless it has changes that are not stored. Blocks."""
        if not self._has_started:
            self._workspace.remove()
        self._workspace.unlock()
        self._site.unstored.collect()
        trim_downloads(self._site.downloads, self._site.max_bytes)

    async def _flush_until_over(self) -> None:
        stored_at = collected_at = time.monotonic()
        while not self._is_over.is_set():
            if time.monotonic() - collected_at > EVALUATIONS_S:
                await self._store_evaluations()
                collected_at = time.monotonic()
            self._update_progress()
            if list(self._warnings) != self._state.warnings:
                await self._store(await self._run_record("running"))
            pages = self._log.take_parts()
            if pages or time.monotonic() - stored_at > HEARTBEAT_S:
                await self._store(Delta(parts=pages))
                stored_at = time.monotonic()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_over.wait(), FLUSH_S)

    async def _store_evaluations(self) -> None:
        if history := await asyncio.to_thread(self._evaluations.collect, self._log.redaction.text):
            await self._store(replace(await self._run_record("running"), checkpoints=[history]))

    def _update_progress(self) -> None:
        now, state, gateway = time.monotonic(), self._state, self._gateway
        self._verdict.update(state, now - self._counted_at)
        state.seconds, self._counted_at = state.seconds + now - self._counted_at, now
        if gateway is not None:
            if gateway.report.has_diverged and not state.replay.has_diverged:
                self._warn(_DIVERGED)
            state.replay = replace(gateway.report)
            self._live.done = state.replay.recorded + state.replay.requested
        self._live.score = self._evaluations.summary.get("score")
        self._live.details = {
            "waiting": self._activity or (gateway and (gateway.waiting or gateway.delay)),
            "attempt": state.attempts,
            "totals": msgspec.to_builtins(state.totals),
            "caveats": caveats(state.totals),
            "replay": msgspec.to_builtins(state.replay),
        }

    async def _end(self, outcome: State, flushing: asyncio.Task[None]) -> None:
        """Store the rest of the log and the final state. An attempt that was stopped may no longer be allowed to."""
        try:
            await flushing
            await self._store_evaluations()
            if outcome == "failed" or (outcome == "stopped" and self._is_interrupted()):
                self._evaluations.drop_score()  # its last evaluation may be only a baseline
            self._update_progress()
            self._state.warning = "; ".join(self._warnings.to_summary().get(OUTCOME_WARNINGS, ()))
            if self._state.totals.succeeded or outcome != "failed":  # otherwise its error says so
                self._warnings.add(caveats(self._state.totals), is_outcome=True)
            if self._state.replay.recorded:
                self._log.add_note(describe_replay(self._state.replay))
            while pages := self._log.take_parts(is_final=True):
                await self._store(Delta(parts=pages))
            await self._store(await self._run_record(outcome))
        except StorageError:
            if outcome != "stopped":
                raise
        finally:
            await run_to_completion(self._evaluations.close)

    async def _run_record(self, outcome: State) -> Delta:
        run = await self._writer.store.call(lambda store: store.load_run(self._run_id))
        seconds = round(self._state.seconds, 1)
        summary = {"exit_code": self._state.exit_code, "seconds": seconds, "responses": self._live.done}
        shown = {"receipt": msgspec.to_builtins(self._state.receipt)} if self._state.receipt.responses else {}
        summary = (run_by_us() if outcome == "running" else summary | shown) | self._evaluations.summary
        self._state.warnings = list(self._warnings)
        return Delta(replace(run, state=outcome, summary=summary | self._warnings.to_summary()))

    async def _store(self, delta: Delta | None = None) -> None:
        """Write a delta together with the current state."""
        delta, self._state.log_bytes = delta or Delta(), self._log.size
        await self._writer.write(replace(delta, parts=[*delta.parts, json_part(parts.STATE, self._state)]))


_UNSEEN = (
    "no model response was recorded, so the budget did not apply to any; if the command called a model, it bypassed "
    "the gateway: programs in other languages must use OPENAI_BASE_URL or ANTHROPIC_BASE_URL"
)
_DIVERGED = (
    "the script sends new requests while recorded responses remain unused, so it may be paying twice; when it ends, "
    "`meshnode exec` or `meshnode runs wait` shows how the first new request differs"
)


def describe_replay(report: ReplayReport) -> str:
    """Return one line on how much an attempt replayed."""
    recorded = counted(report.recorded, "recorded response")
    line = f"replayed {report.replayed:,} of {recorded}, and requested {report.requested:,}"
    return f"{line}; {report.masked:,} matched only with another id or folder" if report.masked else line


def _is_notebook(script: str | None) -> bool:
    return script is not None and script.endswith(".ipynb")
