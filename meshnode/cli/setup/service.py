"""Installs the saved mesh's node as a systemd or launchd service."""

from __future__ import annotations

import contextlib
import hashlib
import os
import plistlib
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from meshnode.cli.common.output import print_status
from meshnode.cli.setup.environment import SESSION_VARIABLES, setup_variables
from meshnode.core.host.atomic_files import OWNER_ONLY, write_atomic
from meshnode.core.host.saved_mesh import DIRECTORY_VARIABLE, SavedMesh
from meshnode.core.host.user_directories import home, state_dir, unix_user
from meshnode.errors import ConfigError, MeshError
from meshnode.storage.filesystem_type import is_shared

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

#: Exists if systemd is the init system; see sd_booted(3).
SYSTEMD_RUNNING = Path("/run/systemd/system")
SYSTEM_UNITS = Path("/etc/systemd/system")
#: The time to stop, beyond the node's drain timeout.
STOP_MARGIN_S = 30
_WITHOUT = "leave out --service (if it is saved: `meshnode up --unset service`)"


class Service(ABC):
    """The service of one saved mesh. It is defined by `file`, and exists while that file does."""

    manager: str
    file: Path

    def __init__(self, saved: SavedMesh) -> None:
        self._saved = saved
        is_default = DIRECTORY_VARIABLE not in os.environ or saved.directory == state_dir() / "mesh"
        self.name = f"meshnode-{'node' if is_default else hashlib.sha256(bytes(saved.directory)).hexdigest()[:8]}"

    @abstractmethod
    def check_available(self) -> None:
        """Raise ConfigError unless the service manager runs here."""

    @abstractmethod
    def check_responds(self) -> None:
        """Raise MeshError if the service manager runs here, but this process cannot use it."""

    def check_changeable(self) -> None:
        """Raise MeshError unless this process can change the service. Call it before changing anything."""
        self.check_responds()
        if not os.access(folder := next(filter(os.path.exists, self.file.parents)), os.W_OK):
            raise MeshError(f"nothing was changed, because {folder} is not writable; make it writable")

    def stop(self) -> None:
        """Uninstall a service that may be running. Raises MeshError, and keeps its files, if the manager refuses."""
        self.uninstall()

    @abstractmethod
    def install(self, command: Sequence[str], config: Config) -> None:
        """Write the service's files and start it. Raises MeshError, and leaves no file behind."""

    @abstractmethod
    def uninstall(self) -> None:
        """Stop the service and remove its files."""


class SystemdService(Service):
    """A unit of the user's systemd instance, or for root a system unit."""

    manager = "systemd"

    def __init__(self, saved: SavedMesh) -> None:
        super().__init__(saved)
        self._is_system = os.geteuid() == 0
        self._systemctl = ("systemctl",) if self._is_system else ("systemctl", "--user")
        self._environment_file = saved.directory / "service.env"  # unlike the unit's settings, it is private
        self.file = (SYSTEM_UNITS if self._is_system else _user_units()) / f"{self.name}.service"

    def check_available(self) -> None:
        """Raise ConfigError unless systemd runs here."""
        if not SYSTEMD_RUNNING.is_dir():
            raise ConfigError(
                "--service needs systemd or launchd, and neither runs here; run `meshnode up --unset service`, or "
                "have your supervisor run `meshnode up --foreground`"
            )

    def check_responds(self) -> None:
        """Raise MeshError if systemctl fails, as it does for a user's units under cron or `sudo -u`."""
        if SYSTEMD_RUNNING.is_dir():
            session = f"use a login session, or set XDG_RUNTIME_DIR=/run/user/{os.geteuid()}"
            _run(
                *self._systemctl, "show-environment", advice=self._unchanged("fix that" if self._is_system else session)
            )

    def stop(self) -> None:
        """Uninstall the unit, unless systemd cannot stop it."""
        if SYSTEMD_RUNNING.is_dir():
            _run(*self._systemctl, "stop", self.file.name, advice=self._unchanged("fix that"))
        self.uninstall()

    def _unchanged(self, fix: str) -> str:
        other = f"if the service no longer runs, delete {self.file}" if os.path.exists(self.file) else f"or {_WITHOUT}"
        return f"the node and its service are unchanged; {fix}; {other}"

    def install(self, command: Sequence[str], config: Config) -> None:
        """Write the unit and its environment, and enable and start it."""
        variables = service_environment(self._saved, config)
        lines = (f'{name}="{_backslashed(value, "$`")}"\n' for name, value in variables.items())
        try:
            _write(self._environment_file, os.fsencode("".join(lines)), OWNER_ONLY)
            _write(self.file, os.fsencode(self._unit(command, config)), 0o644)
            _run(*self._systemctl, "daemon-reload")
            _run(*self._systemctl, "enable", "--now", self.file.name)
        except MeshError:
            self.uninstall()
            raise
        if not self._is_system:
            try:
                _run("loginctl", "--no-ask-password", "enable-linger")
            except MeshError:
                print_status(
                    f"warning: the node stops when you log out; run: sudo loginctl enable-linger {unix_user()}"
                )

    def uninstall(self) -> None:
        """Stop and disable the unit, and remove its files."""
        with contextlib.suppress(MeshError):  # it may never have been loaded
            _run(*self._systemctl, "disable", "--now", self.file.name)
        self.file.unlink(missing_ok=True)
        self._environment_file.unlink(missing_ok=True)
        with contextlib.suppress(MeshError):
            _run(*self._systemctl, "daemon-reload")

    def _unit(self, command: Sequence[str], config: Config) -> str:
        network = "Wants=network-online.target\nAfter=network-online.target\n" if self._is_system else ""
        words = " ".join(f'"{_backslashed(word)}"' for word in command)
        return f"""\
# Written by `meshnode up --service`. `meshnode down` removes it.
[Unit]
Description=meshnode
{network}{_this_host_only() if is_shared(self.file) else ""}StartLimitIntervalSec=0

[Service]
EnvironmentFile={self._environment_file}
ExecStart={words}
StandardOutput=append:{self._saved.log_file}
StandardError=inherit
Restart=on-failure
RestartSec=5
# Only the node gets SIGTERM, so that its workers can finish their tasks.
KillMode=mixed
TimeoutStopSec={int(config.drain_timeout_s) + STOP_MARGIN_S}
# The node replaces a worker that the kernel has killed for lack of memory.
OOMPolicy=continue

[Install]
WantedBy={"multi-user" if self._is_system else "default"}.target
""".replace("%", "%%")


class LaunchdService(Service):
    """A launch agent, which runs while the user is logged in."""

    manager = "launchd"

    def __init__(self, saved: SavedMesh) -> None:
        super().__init__(saved)
        self._domain = f"gui/{os.getuid()}"
        self.file = home() / "Library" / "LaunchAgents" / f"{self.name}.plist"

    def check_available(self) -> None:
        """Do nothing: every Mac runs launchd."""

    def check_responds(self) -> None:
        """Raise MeshError if the user is not logged in at the screen."""
        advice = f"the node and its service are unchanged; log in at the screen, or delete {self.file} and {_WITHOUT}"
        _run("launchctl", "print", self._domain, advice=advice)

    def install(self, command: Sequence[str], config: Config) -> None:
        """Write the property list, and load it."""
        agent = {
            "Label": self.name,
            "ProgramArguments": list(command),
            "EnvironmentVariables": service_environment(self._saved, config),
            "StandardOutPath": str(self._saved.log_file),
            "StandardErrorPath": str(self._saved.log_file),
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ExitTimeOut": int(config.drain_timeout_s) + STOP_MARGIN_S,
        }
        try:
            _write(self.file, plistlib.dumps(agent), OWNER_ONLY)
            _run("launchctl", "bootstrap", self._domain, str(self.file))
        except MeshError:
            self.uninstall()
            raise

    def uninstall(self) -> None:
        """Unload the agent, and remove its file."""
        with contextlib.suppress(MeshError):  # it may never have been loaded
            _run("launchctl", "bootout", f"{self._domain}/{self.name}")
        self.file.unlink(missing_ok=True)


def service_for(saved: SavedMesh, *, install: bool) -> Service | None:
    """Return the saved mesh's service if it is installed, or is to be. Raises ConfigError if it cannot be."""
    service = LaunchdService(saved) if sys.platform == "darwin" else SystemdService(saved)
    if install:
        service.check_available()
    return service if install or os.path.exists(service.file) else None


def service_environment(saved: SavedMesh, config: Config) -> Mapping[str, str]:
    """Return the variables of this process that the node needs: those of its setup, and those of the session."""
    session = {name: value for name, value in sorted(os.environ.items()) if SESSION_VARIABLES.fullmatch(name)}
    inherited = session | setup_variables(config, os.environ)
    return inherited | {DIRECTORY_VARIABLE: str(saved.directory)}


def _user_units() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "systemd", "user")


def _this_host_only() -> str:
    """Return conditions that keep other hosts with the same home from starting a unit. One match is enough."""
    names = [os.uname().nodename]
    with contextlib.suppress(OSError, ValueError):
        names += Path("/etc/machine-id").read_text().split()[:1]  # which outlasts a change of the name
    return "".join(f"ConditionHost=|{name}\n" for name in names)


def _backslashed(text: str, also: str = "") -> str:
    """Escape a string for systemd's double quotes."""
    return "".join(f"\\{letter}" if letter in f'\\"{also}' else letter for letter in text)


def _write(path: Path, content: bytes, mode: int) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(path, content, mode=mode)
    except OSError as error:
        raise MeshError(f"{path}: {error.strerror}; make it writable, or {_WITHOUT}") from None


def _run(*command: str, advice: str = "") -> None:
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    except OSError as error:
        raise MeshError(f"cannot run {command[0]}: {error.strerror}; {advice or _WITHOUT}") from None
    if done.returncode:
        reason = " ".join(done.stderr.split()) or f"exit code {done.returncode}"
        raise MeshError(f"`{' '.join(command)}` failed ({reason}); {advice or f'fix that, or {_WITHOUT}'}")
