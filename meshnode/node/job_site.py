"""Derives the resources for running jobs from a node's configuration."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.core.host.user_directories import state_dir
from meshnode.jobs.execution import Site
from meshnode.mesh import Mesh
from meshnode.models.service import Models
from meshnode.shipping.project_cache import ProjectCache

if TYPE_CHECKING:
    from meshnode.cluster.security.keyed_mesh import MeshSecurity
    from meshnode.core.config.node import Config


def job_site(config: Config, mesh: Mesh, models: Models, secured: MeshSecurity | None) -> Site:
    """Return a node's site. Without `accept_apps`, it serves only submissions and the jobs that run with `--here`."""
    root = (config.accept_apps or state_dir()).absolute()

    def mesh_variables() -> dict[str, str]:
        shared = {
            "seeds": ",".join(config.seeds) if mesh.me.outbound_only else mesh.me.address,
            "bind": config.bind,
            "key_file": config.key_file and config.key_file.absolute(),
            "gossip_profile": config.gossip_profile,
            "gossip_transport": config.gossip_transport,
        }
        return {f"MESHNODE_{setting.upper()}": str(value) for setting, value in shared.items() if value}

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
