"""Removes the settings that are meant only for a host's own node from those of a command or a script.

These are `accept_apps`, `bootstrap_expect`, `ready_file`, the HTTP credentials and an advertised port. The data
directory goes too, with the name and certificate, if it is in use or not writable. A client ignores all models and
providers if it lacks the API key of any.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from meshnode.cluster.security.certificates import CERTIFICATE_FILE
from meshnode.core.addresses import has_port
from meshnode.core.config.models import settings_of
from meshnode.core.config.node import Config
from meshnode.core.host.directory_lock import refuse_if_in_use
from meshnode.core.host.seeds_variable import seeds_from_environment
from meshnode.errors import ConfigError, DirectoryInUse

_SERVING_SETTINGS = (
    *("accept_apps", "bootstrap_expect", "ready_file"),
    *("token_file", "model_key_file", "tls_cert_file", "tls_key_file"),
)


def without_host_settings(config: Config, given: Mapping[str, Any]) -> Config:
    """Reset those settings to their defaults, except the ones that the caller has `given` itself."""
    ignored = {name for name in _host_settings(config) if given.get(name) is None}
    return config.model_copy(update={name: Config.model_fields[name].default for name in ignored})


def _host_settings(config: Config) -> Iterator[str]:
    """Yield the settings that are meant for this host's own node, which may share a file or variables with commands."""
    yield from _SERVING_SETTINGS
    if config.advertise is not None and has_port(config.advertise):
        yield "advertise"
    if config.data_dir is not None and not _is_usable(config.data_dir, config.certificate_file):
        yield from ("data_dir", "name", "certificate_file")
    if config.role == "client":
        yield from ["app"] if config.http else []  # it only forwards the command's requests
        try:
            for model in settings_of(config).values():
                model.key()
        except ConfigError:  # only the host's node has the keys
            yield from ("models", "models_file", "model_urls", "providers")


def is_in_use(data_dir: Path) -> bool:
    """Return whether a node is running on a data directory."""
    try:
        refuse_if_in_use(data_dir)
    except DirectoryInUse:
        return True
    return False


def _is_usable(data_dir: Path, certificate_file: Path | None) -> bool:
    if seeds_from_environment() and not os.path.exists(certificate_file or data_dir / CERTIFICATE_FILE):
        return False  # the node that these variables describe may be starting, and only a certificate needs its key
    if is_in_use(data_dir):
        return False
    return os.access(next(filter(os.path.exists, (data_dir, *data_dir.absolute().parents))), os.W_OK)
