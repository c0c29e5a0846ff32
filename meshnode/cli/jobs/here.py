"""`submit --here`: runs a job in the foreground, on a temporary node."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import click
import msgspec

from channels.text import readable
from meshnode.cli.cluster.stand_in import prepare_for_stand_in
from meshnode.cli.common.output import print_status, result_stream
from meshnode.cli.common.warning_output import input_warnings, print_warning, warn_of_input
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.connection.temporary_node import run_on_temporary_node
from meshnode.cli.jobs.continuation import continuation
from meshnode.cli.jobs.output import finish_job, has_responses, write_output
from meshnode.cli.jobs.reuse import print_reuse
from meshnode.core.config.vendors import VENDORS
from meshnode.core.run_warnings import listen_for_warnings
from meshnode.errors import BudgetUsedUp, MeshError
from meshnode.evaluation.spending import spent_on
from meshnode.jobs.api import download
from meshnode.jobs.request import Package
from meshnode.node import Node

_KEY_FORMATS = {"sk-proj-": "OPENAI_API_KEY", "sk-ant-": "ANTHROPIC_API_KEY"}


def run_here(packed: Package, node: MeshConnection, out: Path | None, *, as_json: bool) -> None:
    """Run a job with the models of the given, local or saved mesh, or else with the user's own provider keys."""
    if packed.request.tags or packed.request.notify:
        raise click.BadParameter("--tag and --notify need a job in the mesh; leave them out", param_hint="--here")
    config = node.optional_mesh_config(use_local_nodes=True)
    prepare_for_stand_in(config.seeds, print_warning)
    if not config.seeds:
        own = {**packed.dotenv_variables(), **os.environ}
        keys = {name: own[name] for vendor in VENDORS.values() if (name := vendor.key_variable(own))}
        for name in packed.request.project.key_names:
            keys[name] = own[name]
            if usual := next((one for start, one in _KEY_FORMATS.items() if own[name].startswith(start)), None):
                keys.setdefault(usual, own[name])
        packed = replace(packed, request=msgspec.structs.replace(packed.request, secrets=keys | packed.request.secrets))
    stream, stop = sys.stderr if as_json else result_stream(), asyncio.Event()

    async def execute(temporary: Node) -> tuple[dict[str, object], dict[str, Path], MeshError | None]:
        request = packed.request
        if request.reuse is not None:
            reuse = await temporary.jobs.check_reuse(
                request.reuse, readable(os.getcwd()), request.env | request.secrets
            )
            print_reuse(reuse)
            warn_of_input(reuse.warning)
            request = msgspec.structs.replace(request, reuse=reuse.run)
        with _stop_on_ctrl_c(stop), listen_for_warnings(None, input_warnings()):  # the log shows the new ones
            job, error = await temporary.jobs.run_here(
                replace(packed, request=request), lambda text: write_output(text, stream), stop
            )
            folder, spent = out or Path("results", job.run_id), await spent_on(temporary.mesh, job.run_id)
            result = msgspec.to_builtins(await job.result()) | {"spent_usd": spent and spent.usd}
            result["unconfirmed_usd"] = spent and spent.unconfirmed_usd
            stored = await temporary.detached.store.call(lambda store: store.load_run(job.run_id))
            result["score"] = (stored.summary or {}).get("score")
            return result, await download(job, folder), error

    result, saved, error = run_on_temporary_node(config, execute)
    outcome = {"status": "done", "reason": ""} if error is None else {"status": "failed", "reason": str(error)}
    if is_interrupted := error is not None and stop.is_set():
        outcome["status"] = "cancelled"
    advice = ""
    if isinstance(error, BudgetUsedUp):
        introduction, line = continuation(str(result["run"]), error)
        advice = f"{introduction}: `{line}`"
    elif has_responses(result):
        advice = f"keep its responses with `meshnode submit --here --reuse {result['run']} …`"
    finish_job(result | outcome, saved, advice, as_json=as_json, code=130 if is_interrupted else None)


@contextmanager
def _stop_on_ctrl_c(stop: asyncio.Event) -> Iterator[None]:
    """Make the first SIGINT set an event. A second one raises KeyboardInterrupt as usual."""
    loop = asyncio.get_running_loop()

    def interrupt() -> None:
        loop.remove_signal_handler(signal.SIGINT)
        stop.set()
        print_status("stopping the job and saving its files; press Ctrl-C again to quit without them")

    loop.add_signal_handler(signal.SIGINT, interrupt)
    try:
        yield
    finally:
        loop.remove_signal_handler(signal.SIGINT)
