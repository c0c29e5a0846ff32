"""Finds the secrets that a node's settings hold or refer to, for redaction and for `app push`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from meshnode.core.text.redaction import read_secret, url_secrets
from meshnode.core.text.toml_files import read_toml
from meshnode.errors import ConfigError

_FILE_SETTINGS = ("key_file", "token_file", "model_key_file", "tls_key_file")


@dataclass(repr=False)
class ConfiguredSecrets:
    """Secret values and the files that hold them. Invalid settings are skipped: validating them is `Config`'s job."""

    values: set[str] = field(default_factory=set)
    files: set[Path] = field(default_factory=set)
    state_folders: set[Path] = field(default_factory=set)
    _visited: set[str] = field(default_factory=set)

    def add_settings(self, settings: Mapping[str, Any], folder: Path) -> None:
        """Add the secrets of settings in JSON or TOML form. Relative paths start at `folder`."""
        for name, value in settings.items():
            if name == "header_env" and isinstance(value, Mapping):
                self.add_settings({"key_env": list(value.values())}, folder)
            elif isinstance(value, Mapping):
                self.add_settings(value, folder)
            elif isinstance(value, list | tuple):
                for one in value:
                    if isinstance(one, str):
                        self.add_settings({name: one}, folder)
            elif not isinstance(value, str):
                continue
            elif name in _FILE_SETTINGS:
                self.add_file(folder / os.path.expanduser(value))
            elif name in ("accept_apps", "data_dir"):
                self.state_folders.add(folder / os.path.expanduser(value))
            elif name == "models_file":
                self.add_toml(folder / os.path.expanduser(value))
            elif name == "key_env":
                self.values.add(os.environ.get(value, "").strip())
            else:
                self.values.update(url_secrets(value))

    def add_toml(self, path: Path) -> None:
        """Add the secrets of a configuration or models file, and the file itself if it has a password in a URL."""
        if not os.path.isfile(path) or os.path.realpath(path) in self._visited:
            return
        self._visited.add(os.path.realpath(path))
        try:
            _, settings = read_toml(path)
        except ConfigError:
            return
        self.add_settings(settings, path.parent)
        if any(url_secrets(str(settings.get(name))) for name in ("variables_url", "otlp", "model_urls", "models")):
            self.files.add(path)

    def add_file(self, path: Path) -> None:
        """Add a key file and its content."""
        self.files.add(path)
        self.values.add(read_secret(path))


def secret_values(settings: Mapping[str, Any]) -> set[str]:
    """The secret values of this process's own settings."""
    secrets = ConfiguredSecrets()
    secrets.add_settings(settings, Path())
    return secrets.values
