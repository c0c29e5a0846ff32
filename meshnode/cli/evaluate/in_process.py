"""Runs programs from a temporary node in this process, which is standalone or a client of a mesh."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import click
import msgspec

from meshnode.cli.apps.deploy import describe_shipment, local_secrets
from meshnode.cli.common.file_options import config_files
from meshnode.cli.common.output import print_status
from meshnode.cli.common.warning_output import input_warnings, print_warning, warn_of_input
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.connection.temporary_node import run_on_temporary_node
from meshnode.cli.evaluate.execution import Examples, OnRow, ProgramClient
from meshnode.cli.evaluate.progress import progress_bar
from meshnode.cli.runs.resume_hint import with_resume_hint
from meshnode.core.config.node import Config
from meshnode.core.host.setup_advice import start_with
from meshnode.core.logs import configure_logs
from meshnode.core.run_warnings import listen_for_warnings
from meshnode.core.text.counts import counted
from meshnode.core.text.json_text import to_json
from meshnode.detached.placement import can_run_code
from meshnode.detached.shipment import Shipment, scan_shipment
from meshnode.errors import AppError, MeshError
from meshnode.evaluation.request import KIND as EVALUATION
from meshnode.evaluation.results import EvaluationResult, Progress, row_with_its_run
from meshnode.evaluation.scheduler.code_view import view_of_release
from meshnode.evaluation.scheduler.eligible_nodes import versions_of
from meshnode.evaluation.table_export import plain
from meshnode.evaluation.variant_race import RaceProgress
from meshnode.jobs.named_paths import withheld_reason
from meshnode.node import Node
from meshnode.optimization.demos.request import KIND as SELECTION
from meshnode.optimization.history import KIND as OPTIMIZATION
from meshnode.optimization.results import OptimizationProgress, OptimizationResult
from meshnode.programs.app import load_app
from meshnode.recovery import Reason
from meshnode.storage import default_url
from meshnode.workers.deploy.version_check import warn_of_version_mismatch


class InProcessProgramClient(ProgramClient):
    """Starts a temporary node for each operation. Only this client can coordinate a race or an optimization.

    runs_here: run programs in this process even if other nodes have them.
    """

    def __init__(self, config: Config, *, runs_here: bool = False) -> None:
        self.config = config
        self._placement: dict[str, Any] = {"distributed": False} if runs_here else {}
        self._scan = cache(_scan)  # once for all variants
        self._leaves_hosts_idle = runs_here

    @classmethod
    def for_flags(cls, node: MeshConnection) -> InProcessProgramClient:
        """Return the client of an attached run. An app runs here, and uses the mesh's models and variables."""
        config = node.client_config() if node.app is None else node.optional_mesh_config(use_local_nodes=False)
        runs_here = node.app is not None and not node.seeds and config.role == "client"
        return cls(config, runs_here=runs_here)

    @classmethod
    def for_detached_runs(cls, node: MeshConnection) -> InProcessProgramClient:
        """Return a client of the mesh that will own the runs."""
        if node.app is not None and not node.seeds and (config := node.standalone_config()).seeds:
            return cls(config)
        try:
            return cls(node.client_config())
        except MeshError as error:
            if error.reason != Reason.NO_LOCAL_NODE:
                raise
            raise click.BadParameter(
                "needs a running node; run `meshnode up`, or add --seed", param_hint="--detach"
            ) from None

    def input_files(self) -> Sequence[Path | None]:
        """Return the files of the node's configuration."""
        return config_files(self.config)

    def check_models(self, models: Sequence[str]) -> None:
        """Do nothing: the check would take another node start."""

    def evaluate(
        self, program: str, examples: Examples, options: dict[str, Any], on_row: OnRow, *, keep: bool | None
    ) -> dict[str, Any]:
        """Call `Node.evaluate`."""
        options = self._evaluate_options(options, keep)
        if "state" in options:
            options["state"] = to_json(options["state"])
        run_id: str | None = None

        def note(progress: Progress) -> None:
            nonlocal run_id
            run_id = progress.run
            show(msgspec.to_builtins(progress))

        async def work(node: Node) -> EvaluationResult:
            return await node.evaluate(
                program, examples, on_progress=note, on_row=lambda row: on_row(row_with_its_run(row)), **options
            )

        with with_resume_hint(lambda: run_id), progress_bar(program) as show:
            result = self._run(program, work)
        self._report_single_host()
        return result.summary()

    def race(
        self,
        program: str,
        examples: Examples,
        variants: Mapping[str, Mapping[str, Any]],
        options: dict[str, Any],
        *,
        keep: bool | None,
    ) -> list[tuple[str, dict[str, Any]]]:
        """Race the variants, and return their labeled summaries. Those of dropped variants have "dropped"."""
        options = self._evaluate_options(options, keep)
        reported: set[str] = set()

        def show(progress: RaceProgress) -> None:
            for label in progress.dropped:
                if label not in reported:
                    reported.add(label)
                    print_status(
                        f"dropped {label} after {counted(progress.done[label], 'example')}; {progress.leader} leads"
                    )

        results = self._run(program, lambda node: node.race(program, examples, variants, on_progress=show, **options))
        return [(label, one.summary() | ({} if one.complete else {"dropped": True})) for label, one in results.items()]

    def optimize(
        self, program: str, examples: Examples, options: dict[str, Any], show: Callable[[OptimizationProgress], None]
    ) -> OptimizationResult:
        """Call `Node.optimize`."""
        run_ids: list[str] = []
        options = {**self._placement, **options, "on_progress": show, "on_run": run_ids.append}
        with with_resume_hint(lambda: run_ids[0] if run_ids else None):
            result = self._run(program, lambda node: node.optimize(program, examples, **options))
        self._report_single_host()
        return result

    def call(self, program: str, inputs: dict[str, Any], state: Any, timeout_s: float | None) -> Any:
        """Call `Node.programs.call`."""
        options = {**self._placement, "state": state, "timeout_s": timeout_s}
        response = self._run(program, lambda node: node.programs.call(program, inputs, **options))
        return plain(response._asdict())

    def submit(self, program: str, examples: Examples, options: dict[str, Any]) -> dict[str, Any]:
        """Submit a run. With an app, it brings the current folder if any host accepts that."""
        config, app, load_error = self.config, self.config.app, None
        search, selection = options.pop("optimize", None), options.pop("select", None)
        if selection is not None:
            kind = SELECTION
        elif search is not None:
            kind = OPTIMIZATION
        else:
            kind = EVALUATION
        options = {**(search or selection or {}), **options}

        async def submit(node: Node) -> dict[str, Any]:
            hosts = [one for one in node.members() if one.state == "alive"]
            if app is not None and any(can_run_code(one, options.get("tags") or {}) for one in hosts):
                shipment = await asyncio.to_thread(self._scan, app)
                declared = None if node.app is None else node.app.time_limits.get(program)
                if declared is not None and options.get("task_timeout_s") is None:
                    options["task_timeout_s"] = declared.timeout_s
                submitting = node.detached.ship(shipment, kind, program, examples, options)
            else:
                if load_error is not None:
                    raise load_error
                if app is not None:
                    advice = start_with("--accept-apps DIR", "hosts")
                    warn_of_input(
                        f"no host has --accept-apps, so the run uses the nodes' app, not your files; {advice}"
                    )
                submitting = node.detached.submit(kind, program, examples, options)
            with listen_for_warnings(print_warning, input_warnings()):  # which now include those about the files
                handle = await submitting
            return msgspec.structs.asdict(await handle.progress())

        configure_logs(config.log_level, form="plain")
        if app is not None:
            try:
                load_app(app)  # the client registers the variables that it declares
            except AppError as error:  # its packages may be installed only on the hosts
                config, load_error = config.model_copy(update={"app": None}), error
        return run_on_temporary_node(config, submit)

    def _run[T](self, program: str, work: Callable[[Node], Awaitable[T]]) -> T:
        """Run `work` on a temporary node. Warns if hosts will run their version of the program instead of the app's."""

        async def checked(node: Node) -> T:
            if node.app is not None and not self._placement:
                members = view_of_release(node.mesh, program).members()
                hosts = [one for one in members if one.node_id != node.mesh.me.node_id]
                warn_of_version_mismatch(node.app, program, versions_of(hosts, program))
            return await work(node)

        return run_on_temporary_node(self.config, checked)

    def _report_single_host(self) -> None:
        if self._leaves_hosts_idle:
            self._leaves_hosts_idle = False  # once for all variants
            print_status("with --app, this ran only on this machine; add --detach to spread it over the mesh's hosts")

    def _evaluate_options(self, options: dict[str, Any], keep: bool | None) -> dict[str, Any]:
        stored = {"keep": keep is not False, **({"runs": default_url()} if keep else {})}
        return {**self._placement, **options, **stored, "keep_results": False}


def _scan(app: str) -> Shipment:
    shipment = scan_shipment(app, Path(), local_secrets(MeshConnection(), dry_run=True))
    print_status(describe_shipment(shipment.project.files, shipment.left_out))
    for path in shipment.project.withheld_files:
        warn_of_input(f"{path} {withheld_reason(path)}")
    if shipment.project.withheld:
        print_status(f"withheld from .env: {', '.join(shipment.project.withheld)}")
    return shipment
