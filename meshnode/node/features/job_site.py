"""Derives the resources for running jobs from a node's configuration."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import TYPE_CHECKING

from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.core.host.disk_reserve import is_nearly_full
from meshnode.core.host.inherited_settings import HOST_SETTINGS
from meshnode.core.host.user_directories import state_dir
from meshnode.jobs.downloads import trim_downloads
from meshnode.jobs.execution import Site
from meshnode.mesh import Mesh
from meshnode.models.service import Models
from meshnode.shipping.project_cache import ProjectCache
from meshnode.state.variable_declarations import JOB_VALUES, UNKNOWN_STATE
from meshnode.state.variables import Variables

if TYPE_CHECKING:
    from meshnode.cluster.security.keyed_mesh import MeshSecurity
    from meshnode.core.config.node import Config

PRESSURE_S = 5.0
_MAX_VALUES_BYTES = 100_000  # Linux limits an environment variable to 128 KiB


def job_site(config: Config, mesh: Mesh, models: Models, variables: Variables, secured: MeshSecurity | None) -> Site:
    """Return a node's site. Without `accept_apps`, it serves only submissions and the jobs that run with `--here`."""
    root = (config.accept_apps or state_dir()).absolute()

    def mesh_variables() -> dict[str, str]:
        shared = {name: getattr(config, name) for name in HOST_SETTINGS} | {
            "seeds": ",".join(config.seeds) if mesh.me.outbound_only else mesh.me.address,
            "key_file": config.key_file and config.key_file.absolute(),
        }
        settings = {f"MESHNODE_{setting.upper()}": str(value) for setting, value in shared.items() if value}
        return {**settings, JOB_VALUES: _encoded_values(variables)}

    def known_secrets() -> ConfiguredSecrets:
        secrets = ConfiguredSecrets()
        secrets.add_settings(config.model_dump(mode="json"), Path())
        return secrets

    return Site(
        name=mesh.me.name,
        folder=root / "jobs",
        max_bytes=config.job_disk,
        cache=ProjectCache(root / "cache"),
        keys=None if secured is None else secured.ring,
        mesh=mesh,
        models=models,
        mesh_variables=mesh_variables,
        known_secrets=known_secrets,
    )


async def evict_caches_under_pressure(root: Path) -> None:
    """Delete unused environments and downloads whenever their disk is nearly full, until cancelled."""

    def evict() -> None:
        ProjectCache(root / "cache").trim()
        if is_nearly_full(root) and not any(root.glob("jobs/*")):  # a running job may be reading a download
            trim_downloads(root / "downloads", 0)

    while True:
        await asyncio.sleep(PRESSURE_S)
        if is_nearly_full(root):
            await asyncio.to_thread(evict)


def _encoded_values(variables: Variables) -> str:
    is_known = variables.freshness != "unknown" and variables.mismatch() is None
    if is_known and len(values := json.dumps(variables.all())) <= _MAX_VALUES_BYTES:
        return values
    return json.dumps({UNKNOWN_STATE: "this job has no copy of the shared variables; call meshnode.connect() first"})
