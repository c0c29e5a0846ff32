"""The settings that all nodes of a local cluster share. They are stored until `cluster down`, for restarts."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from meshnode.cli.cluster.processes import DRAIN_TIMEOUT_S
from meshnode.cli.cluster.record import KEY_FILE
from meshnode.cli.cluster.stand_in import IMITATED
from meshnode.cli.node.options import load
from meshnode.cli.setup.environment import apply_saved_variables, setup_variables
from meshnode.cluster.security.user_key import is_user_key, user_key_file
from meshnode.core.config.models import settings_of
from meshnode.core.config.vendors import VENDORS
from meshnode.core.host.local_cluster import stand_in_base
from meshnode.core.text.redaction import secret_files_of, secrets_of
from meshnode.errors import ConfigError


@dataclass(frozen=True)
class Setup:
    """A cluster's setup. Running nodes restart when it differs from theirs.

    stand_in_port: None without the stand-in model. credentials: the providers' API keys and base URLs, by variable.
    variables: all that the nodes need from the shell.
    """

    accept_apps: bool = False
    providers: list[str] = field(default_factory=list)
    stand_in_port: int | None = None
    key_file: str | None = None
    credentials: dict[str, str] = field(default_factory=dict, repr=False)
    variables: dict[str, str] = field(default_factory=dict, repr=False, compare=False)

    @property
    def own_key_file(self) -> str | None:
        """The key file, unless it is the Unix user's, which nodes and scripts need not be given."""
        return None if self.key_file is None or is_user_key(Path(self.key_file)) else self.key_file

    @property
    def has_secrets(self) -> bool:
        """Whether it holds a secret itself, and not merely the path of one."""
        paths = secret_files_of(self.variables)
        values = {name: value for name, value in self.variables.items() if value not in paths}
        return bool(self.credentials or secrets_of(values))

    def with_flags(self, *, accept_apps: bool, providers: Sequence[str], stand_in_port: int | None) -> Setup:
        """Return the setup with these flags added. The stand-in and its vendor replace each other."""
        if IMITATED.name not in providers:
            stand_in_port = self.stand_in_port or stand_in_port
        elif stand_in_port is not None:
            raise ConfigError(f"--stand-in takes the place of --provider {IMITATED.name}; give only one of them")
        names = {*(providers or self.providers), *([IMITATED.name] if stand_in_port else [])}
        return replace(
            self, accept_apps=self.accept_apps or accept_apps, providers=sorted(names), stand_in_port=stand_in_port
        )

    def completed(self, directory: Path, workers: int | None) -> Setup:
        """Export the nodes' variables, and return the setup with them and its key file. Raises ConfigError.

        directory: the place for a key of its own, which a cluster gets if it accepts apps or holds an API key.
        """
        apply_saved_variables(self.variables, how_to_unset="run `meshnode cluster down` first")
        imitated = self._stand_in_variables()
        os.environ.update(imitated)
        apps = directory if self.accept_apps else None
        config = load(None, accept_apps=apps, providers=tuple(self.providers), workers=workers)
        api_keys = [server.key() for model in settings_of(config).values() for server in model.servers()]
        key_file = self.own_key_file or config.key_file
        if key_file is None:
            needs_own_key = config.accept_apps or any(api_keys) or (directory / KEY_FILE).exists()
            key_file = directory / KEY_FILE if needs_own_key else user_key_file()
        variables = {name: value for name, value in setup_variables(config, os.environ).items() if name not in imitated}
        if self.providers and config.model_fields_set.isdisjoint({"drain_timeout_s", "leave_timeout_s"}):
            os.environ["MESHNODE_DRAIN_TIMEOUT_S"] = str(DRAIN_TIMEOUT_S)  # tasks may wait minutes for a model
        vendors = [VENDORS[name] for name in self.providers]
        names = [name for vendor in vendors for name in (*vendor.key_variables, *vendor.base_variables)]
        return replace(
            self,
            accept_apps=config.accept_apps is not None,
            key_file=os.path.abspath(key_file),
            credentials={name: variables[name] for name in names if name in variables},
            variables=variables,
        )

    def arguments(self, data_dir: Path) -> list[str]:
        """Return the flags of `meshnode start` for the node with this data directory."""
        arguments = [f"--data-dir={data_dir}", f"--mesh-key={self.key_file}"]
        arguments += [f"--provider={name}" for name in self.providers]
        if self.accept_apps:
            arguments.append(f"--accept-apps={data_dir / 'apps'}")
        return arguments

    def _stand_in_variables(self) -> dict[str, str]:
        if self.stand_in_port is None:
            return {}
        bases = dict.fromkeys(IMITATED.base_variables, stand_in_base(self.stand_in_port))
        return bases | dict.fromkeys(IMITATED.key_variables, "none")
