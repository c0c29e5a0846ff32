"""Selects a node's security mode from its configuration.

key file                            all traffic is authenticated and encrypted
no key file, loopback address       the same, with the Unix user's key
no key file, any other address      rejected
--insecure                          unprotected even with a key; required twice for a non-loopback address
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnode.cluster.security.keyed_mesh import MeshSecurity
from meshnode.cluster.security.user_key import is_user_key, user_key_file
from meshnode.core.addresses import is_loopback
from meshnode.core.node_identity import Identity
from meshnode.errors import ConfigError

if TYPE_CHECKING:
    from meshnode.core.config.node import Config


def with_default_key(config: Config) -> Config:
    """Return the configuration with the Unix user's key, if it is for loopback and has no other."""
    if config.key_file is None and not config.insecure and is_loopback(config.bind):
        return config.model_copy(update={"key_file": user_key_file()})
    return config


def has_own_key(config: Config) -> bool:
    """Return whether a node's mesh has a key that other machines may get, unlike the Unix user's."""
    return not config.insecure and not is_user_key(config.key_file)


def open_security(config: Config, identity: Identity) -> MeshSecurity | None:
    """Build the configured security, or return None with --insecure. Raises ConfigError."""
    if config.insecure:
        if not is_loopback(config.bind) and config.insecure < 2:
            raise ConfigError(
                f"--insecure on {config.bind} admits anyone who can reach it; make a key with `meshnode "
                "keygen`, or give the flag twice: --insecure --insecure"
            )
        return None
    if config.key_file is None:
        raise ConfigError(
            f"bind {config.bind}: beyond loopback, a mesh needs a key of its own; make a key with "
            "`meshnode keygen --out mesh.key` and start every node with --mesh-key mesh.key"
        )
    return MeshSecurity(config.key_file, identity, config.data_dir, config.certificate_file)
