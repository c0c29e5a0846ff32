"""Selects a node's security mode from its configuration.

key file                            all traffic is authenticated and encrypted
no key file, loopback address       unprotected, with a warning
no key file, any other address      rejected
--insecure                          unprotected even with a key; required twice for a non-loopback address
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnode.cluster.security.keyed_mesh import MeshSecurity
from meshnode.core.addresses import is_loopback
from meshnode.core.logs import get_logger
from meshnode.core.node_identity import Identity
from meshnode.errors import ConfigError

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

log = get_logger("meshnode.security")


def open_security(config: Config, identity: Identity) -> MeshSecurity | None:
    """Build the configured security, or return None if the node may run unprotected. Raises ConfigError."""
    local = is_loopback(config.bind)
    if config.insecure:
        if not local and config.insecure < 2:
            raise ConfigError(
                f"--insecure on {config.bind} admits anyone who can reach it; make a key with `meshnode "
                "keygen`, or give the flag twice: --insecure --insecure"
            )
        return None
    if config.key_file is None:
        if not local:
            raise ConfigError(
                f"bind {config.bind}: a mesh without a key may only use a loopback address; make a key with "
                "`meshnode keygen --out mesh.key` and start every node with --mesh-key mesh.key"
            )
        return None
    return MeshSecurity(config.key_file, identity, config.data_dir, config.certificate_file)


def warn_if_open(config: Config, secured: MeshSecurity | None) -> None:
    """Log a warning if the node runs unprotected.

    Nodes without seeds or HTTP do not warn. Nor do clients without --insecure, since the mesh's nodes already have.
    """
    if config.role == "client" and not config.insecure:
        return
    if secured is None and (config.http or config.seeds):
        log.warning(
            "this mesh has no key: anyone who can reach it can join; see `meshnode keygen`"
            if config.key_file is None
            else "--insecure: the mesh key is not used, so anyone who can reach this node can join",
            bind=config.bind,
        )
