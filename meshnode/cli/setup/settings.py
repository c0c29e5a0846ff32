"""The flags of `up` and `join`, and how they become the saved mesh's settings and its node's configuration."""

from __future__ import annotations

import os
import socket
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from meshnode.cli.node.options import SettingsCommand, load
from meshnode.core.addresses import is_loopback, split_address
from meshnode.core.config.parsing import unquoted
from meshnode.core.host.inherited_settings import MESH_WIDE_SETTINGS
from meshnode.core.host.saved_mesh import DIRECTORY_VARIABLE, SavedMesh, mesh_directory
from meshnode.core.text.suggestions import did_you_mean
from meshnode.core.text.text_files import path_of
from meshnode.errors import ConfigError

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

#: The value of `--accept-apps` without a folder.
DEFAULT_APPS = "default"
#: The flags of `start` that the help shows.
_SHOWN = ("name", "providers", "model_urls", "tags", "port", "advertise")
#: Those that only `up` shows, because the token of `join` replaces them.
_SHOWN_BY_UP = ("seeds", "key_file")
#: Flags that tie the node to the current directory: an app is imported from it, and a file may have relative paths.
_NEED_FOLDER = {"app", "file"}
_PORTS = 6  # gossip, the four channels and HTTP


accept_apps_option = click.option(
    "--accept-apps",
    metavar="[DIR]",
    is_flag=False,
    flag_value=DEFAULT_APPS,
    help="Run jobs and pushed apps. Every member of the mesh can then run code here, as you.",
)


class SetupCommand(SettingsCommand):
    """A command that takes all flags of `start`, but shows only the common ones. Read them with `given_flags`."""

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """Return the command's own parameters, followed by those of `start`."""
        inherited = {option.name for option in SettingsCommand(None).params} - {"accept_apps"}
        parameters = super().get_params(ctx)
        shown = _SHOWN + (_SHOWN_BY_UP if self.name == "up" else ())
        for option in parameters:
            if isinstance(option, click.Option) and option.name in inherited:
                option.hidden = option.name not in shown
        return sorted(parameters, key=lambda one: one.name in inherited or one.name == "help")


def given_flags(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the flags that were typed, as JSON values with absolute paths."""
    context = click.get_current_context()
    typed = (name for name in values if context.get_parameter_source(name) is ParameterSource.COMMANDLINE)
    given = {name: values[name] for name in typed}
    if given.get("accept_apps", DEFAULT_APPS) != DEFAULT_APPS:
        given["accept_apps"] = Path(given["accept_apps"])
    return {name: _as_json(value) for name, value in given.items()}


def key_flag_from_environment(saved: SavedMesh | None) -> dict[str, Any]:
    """Return MESHNODE_KEY_FILE as a flag, unless this machine already has a mesh key."""
    file = unquoted(os.environ.get("MESHNODE_KEY_FILE", ""))
    if not file or (saved or SavedMesh(mesh_directory())).key_file.exists():
        return {}
    return {"key_file": _as_json(path_of(file))}


def with_flags(saved: SavedMesh, given: Mapping[str, Any], unset: Collection[str] = ()) -> SavedMesh:
    """Return the saved mesh with these flags added, and those named in `unset` removed. Raises ConfigError."""
    removed = set(map(_setting_of, unset))
    settings = {name: value for name, value in saved.settings.items() if name not in removed} | dict(given)
    folder = os.getcwd() if given.keys() & _NEED_FOLDER else saved.working_directory
    changed = replace(saved, settings=settings, working_directory=folder if settings.keys() & _NEED_FOLDER else None)
    config = node_config(changed)
    if config.role == "client" and "accept_apps" in settings:
        raise ConfigError("a client runs no code, so it cannot accept apps; leave out --client or --accept-apps")
    # Clients read these from the saved mesh, also if the node got them from its environment.
    shared = {name: getattr(config, name) for name in MESH_WIDE_SETTINGS if config.sources[name] != "default"}
    shared.pop("variables_url", None)  # as a saved flag, it would override a changed password
    return replace(changed, settings=settings | shared)


def with_joiner_port(saved: SavedMesh) -> SavedMesh:
    """Move a new joiner off the default ports if another node or a tunnel has them: nobody needs to know its port."""
    config = node_config(saved)
    if saved.mesh_id is None and config.sources["port"] == "default":
        port = next(filter(_is_free, range(config.port, config.port + 1000, 10)), 0)
        return saved if port == config.port else with_flags(saved, {"port": port})
    host, port = split_address(config.seeds[0])
    if is_loopback(host) and port == config.port:  # a tunnel, which the node would take for its own port
        return with_flags(saved, {"outbound_only": True})
    return saved


def node_config(saved: SavedMesh) -> Config:
    """Enter the node's working directory, and return its configuration. Raises ConfigError.

    The saved flags override the environment and the configuration file, which override the defaults of `up`.
    """
    if DIRECTORY_VARIABLE in os.environ:
        os.environ[DIRECTORY_VARIABLE] = str(saved.directory)  # it may be relative
    try:
        os.chdir(saved.working_directory or "/")
    except OSError as error:
        raise ConfigError(
            f"the node's folder {saved.working_directory}: {error.strerror}; give --app or --config again in its new "
            "folder, or remove them with --unset"
        ) from None
    settings = {**saved.settings, "key_file": saved.key_file, "data_dir": saved.data_dir, "http": True}
    file = Path(settings.pop("file")) if "file" in settings else None
    if settings.get("accept_apps") == DEFAULT_APPS:
        settings["accept_apps"] = saved.directory / "apps"
    config = load(file, **settings)
    if config.role == "client":
        return config.model_copy(update={"accept_apps": None})  # the host's settings file may have it
    wildcard = "::" if any(seed.startswith("[") for seed in config.seeds) else "0.0.0.0"
    defaults = {"bind": wildcard, "discover_models": True}
    return load(file, **settings, **{name: on for name, on in defaults.items() if config.sources[name] == "default"})


def _is_free(base_port: int) -> bool:
    try:
        for port in range(base_port, base_port + _PORTS):
            socket.create_server(("", port)).close()
    except OSError:
        return False
    return True


def _setting_of(flag: str) -> str:
    names = {spelling: option.name for option in SettingsCommand(None).params for spelling in option.opts}
    name = (names | {"--client": "role"}).get(f"--{flag.lstrip('-')}")
    if name is None:
        hint = did_you_mean(flag, (spelling.lstrip("-") for spelling in names), end=" ")
        raise ConfigError(f"--unset {flag}: there is no such flag; {hint}write for example --unset accept-apps")
    return name


def _as_json(value: Any) -> Any:
    if isinstance(value, Path):
        return str(value.expanduser().absolute())
    return list(value) if isinstance(value, tuple) else value
