"""Chooses the run that `--reuse` means, and tells before any payment whether its responses can be replayed."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from contextlib import suppress

import msgspec

from meshnode.core.config.vendors import VENDORS
from meshnode.core.text.redaction import hide_in_text
from meshnode.jobs.parts import KIND
from meshnode.jobs.reader import JobReader
from meshnode.jobs.replay.replaced_servers import ReplacedServers
from meshnode.jobs.replay.rows import RowCodec
from meshnode.jobs.replay.same_servers import STAND_IN, base_of, is_served_at, is_stand_in, own_base, upstreams_in_mesh
from meshnode.models.routing.advertisements import fingerprint
from meshnode.models.service import Models
from meshnode.storage.runs import LAST, NAME, Finished, Run, Runs, all_runs, user_in

#: Settings of a run of `meshnode exec`: where its command ran, hashes of its exported base URLs, and its `--proxy`.
FOLDER_SETTING = "folder"
SERVERS_SETTING = "exported_servers"
PROXY_SETTING = "proxy"
BUDGET_SETTING = "budget_usd"  # of a job without a record in the mesh
SAMPLED_ROWS = 32


class Reuse(msgspec.Struct, frozen=True):
    """The run that `--reuse` means. warning: why its responses would not be replayed or may be outdated."""

    run: str
    command: str
    warning: str = ""
    budget_usd: float | None = None


def exported_servers(variables: Mapping[str, str]) -> list[str]:
    """Return hashes of the base URLs among variables, which may contain secrets."""
    return sorted({fingerprint(base).hex() for vendor in VENDORS.values() if (base := vendor.base(variables))})


def newest_here(name: str, user: str, folder: str, in_mesh: Collection[str], store: Runs) -> Run | None:
    """Return the newest run with a name that this machine ran outside the mesh, or for "last", a user's newest.

    "last" passes over runs without responses, and over other folders' runs of `exec` if this folder has its own.
    """
    runs = [one for one in all_runs(store) if one.kind == KIND and one.run_id not in in_mesh]
    if name != LAST:
        return next((one for one in runs if one.settings.get(NAME) == name), None)
    runs = [one for one in runs if user in ("", user_in(one.settings.get("by")))]
    if any(one.settings.get(FOLDER_SETTING) == folder for one in runs):
        runs = [one for one in runs if one.settings.get(FOLDER_SETTING, folder) == folder]
    return next((one for one in runs if store.load_finished(one.run_id, limit=1)), None)


async def replay_warning(
    job: JobReader, exported: Collection[str], models: Models, variables: Mapping[str, str]
) -> str:
    """Return why a run's first responses would not be replayed or may be outdated, or an empty string.

    exported: its `SERVERS_SETTING`. Its script names any other server itself. variables: those of the new run.
    """
    codec, rows = RowCodec({}, ""), list[Finished]()
    async for page in job.responses():
        if rows := [row for row in page if not row.failed][:SAMPLED_ROWS]:
            break
    if not rows:
        return f"run {job.run_id} has no recorded responses, so every request will be paid for"
    recorded = [(_model_in(codec.request_of(row)), codec.decode(row)) for row in rows]
    found = {(model, base_of(one.server), tuple(one.upstreams)) for model, one in recorded}
    for model, before, upstreams in sorted(found):
        if model and (problem := await _change(model, before, upstreams, own_base(model, variables), exported, models)):
            return f"the responses of run {job.run_id} will be paid for again: those for {model} {problem}"
    replaced = ReplacedServers(models)
    for _, one in recorded:
        if warning := await replaced.describe(one.fingerprints):
            return warning
    return ""


async def _change(
    model: str, before: str, upstreams: Collection[str], now: str, exported: Collection[str], models: Models
) -> str:
    """Return how a model's server has changed. before, now: its base URLs, which are empty for the usual server."""
    before, now = [base if base and not await is_served_at(models, model, base) else "" for base in (before, now)]
    if STAND_IN in upstreams:
        return "" if not now and await is_stand_in(models, model) else f"came from {STAND_IN}"
    is_named_by_script = before and fingerprint(before).hex() not in exported
    if before == now == "" and (current := await upstreams_in_mesh(models, model)) and not current >= {*upstreams}:
        return f"came from {' or '.join(upstreams)}, but that name now means {' or '.join(sorted(current))}"
    if before == now or is_named_by_script or fingerprint(now).hex() in exported:
        return ""
    usual = "the mesh's model or its vendor"
    remedy = f"use `meshnode exec` with {'that' if before else 'no'} base URL exported"
    return hide_in_text(f"came from {before or usual}, but will now come from {now or usual}; to replay them, {remedy}")


def _model_in(request: str) -> str:
    with suppress(ValueError, LookupError, TypeError):
        return str(json.loads(request)["model"])
    return ""
