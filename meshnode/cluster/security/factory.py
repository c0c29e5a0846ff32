"""A node's security, made of its configuration: all of it, or a reason why there may be none.

a key file                          everything sealed, signed and encrypted
no key file, loopback address       open, with a warning
no key file, any other address      refused
--insecure                          open although there is a key; twice for an address that isn't loopback
"""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING

import structlog

from meshnode.cluster.security.keyed_mesh import Secured
from meshnode.core.node_identity import Identity
from meshnode.errors import ConfigError

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

log = structlog.get_logger("meshnode.security")


def open_security(config: Config, identity: Identity) -> Secured | None:
    """The security a configuration asks for; None where it may go without. Raises ConfigError."""
    local = is_loopback(config.bind)
    if config.insecure:
        if not local and config.insecure < 2:
            raise ConfigError(
                f"--insecure on {config.bind} lets in whoever can reach it; make a key with `meshnode keygen`, "
                "or give the flag twice: --insecure --insecure"
            )
        return None
    if config.key_file is None:
        if not local:
            raise ConfigError(
                f"bind {config.bind}: a mesh without a key may only use a loopback address; make a key with "
                "`meshnode keygen --out mesh.key` and start every node with --mesh-key mesh.key"
            )
        return None
    return Secured(config.key_file, identity, config.data_dir, config.certificate_file)


def warn_if_open(config: Config, secured: Secured | None) -> None:
    """One line where nothing is protected. A node that knows nobody and serves nothing has nobody to be told of it.

    Nor does each script that joins as a client need to hear what the mesh's nodes have said.
    """
    if config.role == "client" and not config.insecure:
        return
    if secured is None and (config.http or config.seeds):
        log.warning(
            "this mesh has no key: whoever can reach it belongs to it; see `meshnode keygen`"
            if config.key_file is None
            else "--insecure: the mesh key is not used, whoever can reach this node belongs to its mesh",
            bind=config.bind,
        )


def is_loopback(bind: str) -> bool:
    """Whether only this machine can reach what listens there."""
    try:
        return ipaddress.ip_address(bind.strip("[]").partition("%")[0]).is_loopback
    except ValueError:
        return bind == "localhost"
