"""The `promote` command: make a state the default of a program, roll it back, or list the changes."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

import click

from meshnode.cli.common.file_options import read_state
from meshnode.cli.common.options import json_option, runs_option
from meshnode.cli.common.output import print_json, print_line, print_status, print_table
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import get, post, program_path
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.runs.lookup import load_run
from meshnode.errors import InvalidInput

BUILD_S = 600.0  # a node builds the program before it responds


@click.command()
@click.argument("program")
@click.argument("source", metavar="[RUN|FILE|VERSION]", required=False)
@click.option("--rollback", is_flag=True, help="Return to the version before the current one.")
@click.option("--history", is_flag=True, help="List promotions and rollbacks, newest first.")
@click.option("--force", is_flag=True, help="Promote a result that tested worse than its base.")
@runs_option
@mesh_options
@json_option
def promote(
    program: str,
    source: str | None,
    rollback: bool,
    history: bool,
    force: bool,
    url: str | None,
    node: MeshConnection,
    as_json: bool,
) -> None:
    """Make a state a program's default on every node.

    RUN is the id or name of an optimization, selection or evaluation, or last. FILE is the output of `optimize`,
    `demos select` or DSPy's `save`. VERSION is a number from --history. A state that the program cannot load is
    rejected, and so is one that tested worse than its base.
    """
    if [source is not None, rollback, history].count(True) != 1:
        raise click.UsageError("give one of: a run, file or version to promote, --rollback, --history")
    if history:
        _print_history(get(node, program_path(program)), as_json=as_json)
        return
    if source is None:
        change = post(node, f"{program_path(program)}/rollback", timeout_s=BUILD_S)
    else:
        is_version = re.fullmatch(r"[0-9]{1,9}", source) and not is_file(source)
        body = {"state": int(source)} if is_version else read_source(program, source, url, node, force)
        change = post(node, f"{program_path(program)}/promote", body, timeout_s=BUILD_S)
    if as_json:
        print_json(change)
    else:
        print_line(f"{program} runs version {change['version']}: {_source_of(change)}")


def read_source(program: str, source: str, url: str | None, node: MeshConnection, force: bool) -> dict[str, Any]:
    """Return the state of a file or a run, and its source; see `state_of_run`."""
    return _from_file(source, force) if is_file(source) else state_of_run(program, source, url, node, force)


def is_file(source: str) -> bool:
    """Return whether the source of a state is a file, and not a run."""
    return os.path.isfile(source) or "/" in source or source.endswith((".json", ".pkl"))


def _check_tested(result: dict[str, Any], force: bool) -> None:
    from meshnode.optimization.pipeline.test import why_worse

    why = why_worse(result)
    if why is None or result.get("kept_base"):  # the state of such a selection is its base
        return
    if not force:
        raise InvalidInput(f"this state is worse than its base: {why}; add --force to promote it anyway")
    print_status(f"warning: this state is worse than its base: {why}")


def _from_file(source: str, force: bool) -> dict[str, Any]:
    from meshnode.evaluation.state_loading import SELECTION

    path = Path(source).expanduser()
    if path.suffix == ".pkl" or path.is_dir():
        raise InvalidInput(f"{source}: pickled programs are never loaded; save the state with save('state.json')")
    state = read_state(path, "the state file", InvalidInput)
    if isinstance(metadata := state.get("metadata"), dict) and isinstance(about := metadata.get(SELECTION), dict):
        _check_tested(about, force=True)  # a selection's file only warns
    if {"score", "trials", "state", "held_out"} <= state.keys():  # the output of `optimize --json`
        _check_tested(state, force)
        state = state["state"]
    return {"state": state, "source": path.name}


def state_of_run(program: str, run: str, url: str | None, node: MeshConnection, force: bool) -> dict[str, Any]:
    """Return a run's state and its source. force: also one that tested worse than its base. Raises InvalidInput."""
    from meshnode.storage.run_liveness import run_status

    with load_run(run, url, node if url is None else None) as stored:
        if stored.run.kind == "dspy":
            raise InvalidInput(f"run {stored.run_id} stores DSPy calls but no state; give a file from DSPy's save()")
        if stored.is_job:
            raise InvalidInput(
                f"run {stored.run_id} is a job; get its files with `meshnode runs wait {stored.run_id} --out DIR`, "
                "and give the state that it saved"
            )
        if stored.program != program:
            raise InvalidInput(f"run {stored.run_id} is of program {stored.program!r}, not {program!r}")
        state, status = stored.state, run_status(stored.run)
        if state is None and stored.run.kind != "evaluation":
            raise InvalidInput(f"run {stored.run_id} ({status}) has no best state yet; let it finish, or resume it")
        _check_tested(stored.run.summary or {}, force)
        if status != "done":
            print_status(f"warning: run {stored.run_id} is not complete ({status})")
        if model := stored.settings.get("model"):
            print_status(f"warning: the run used --model {model}, which is not part of its state")
        return {"state": state or {}, "source": f"run {stored.run_id}"}


def _print_history(found: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        print_json(found)
    elif not found["history"]:
        print_status(f"{found['program']} was never promoted; it runs as its app builds it")
    else:
        rows = (
            (one["at"], one["action"], one["version"], one["digest"], _source_of(one), one["by"])
            for one in found["history"]
        )
        print_table(("at", "action", "#version", "digest", "source", "by"), rows)


def _source_of(change: dict[str, Any]) -> str:
    return (change["source"] or "unnamed") if change["version"] else "as its app builds it"
