"""The mesh that this user founded with `meshnode up` or joined with `meshnode join`.

It is one owner-only directory, $MESHNODE_MESH_DIR, else $XDG_STATE_HOME/meshnode/mesh, else
~/.local/state/meshnode/mesh:

    mesh.json    the settings of this machine's node    data/    the node's data directory
    mesh.key     the mesh key                           apps/    jobs and pushed apps
    node.log     the node's log                         node.json, process.json: the running node
    environment.json    the node's variables, such as API keys

Commands read it at start-up, so this module imports nothing slow.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from meshnode.core.addresses import is_virtual
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.inherited_settings import MESH_WIDE_SETTINGS
from meshnode.core.host.user_directories import state_dir
from meshnode.errors import ConfigError

DIRECTORY_VARIABLE = "MESHNODE_MESH_DIR"
#: The node's entry in the registry. It is here because the runtime directory may be deleted when the user logs out.
REGISTRATION_FILE = "node.json"
#: The record of the node's process, also while it starts or drains.
PROCESS_FILE = "process.json"
MESH_FILE = "mesh_id"  # in a data directory
_FILE = "mesh.json"
_VARIABLES_FILE = "environment.json"
_CONTENTS = (_FILE, _VARIABLES_FILE, "mesh.key", "data", "apps", "node.log", "node.log.1")
_MAX_SEEDS = 8


@dataclass(frozen=True)
class SavedMesh:
    """A saved mesh. `settings` holds the flags of its node by setting name, as JSON values.

    working_directory: the node's, in which it imports its app and resolves relative paths.
    is_service: whether it runs under a service manager, also while `down` has removed the service.
    variables: the node's environment variables. None until they are saved, which earlier releases did not do.
    """

    directory: Path
    settings: Mapping[str, Any] = field(default_factory=dict)
    working_directory: str | None = None
    is_service: bool = False
    variables: Mapping[str, str] | None = field(default=None, repr=False)

    @property
    def key_file(self) -> Path:
        """The mesh key file."""
        return self._path("key_file", "mesh.key")

    @property
    def data_dir(self) -> Path:
        """The node's data directory."""
        return self._path("data_dir", "data")

    @property
    def log_file(self) -> Path:
        """The node's log."""
        return self.directory / "node.log"

    @property
    def variables_file(self) -> Path:
        """The file that holds `variables`."""
        return self.directory / _VARIABLES_FILE

    @property
    def mesh_id(self) -> str | None:
        """The id of the mesh, or None until the node has started once. Compare it with `LocalNode.mesh_id`."""
        try:
            return (self.data_dir / MESH_FILE).read_text().strip() or None
        except OSError, ValueError:
            return None

    def client_settings(self) -> dict[str, Any]:
        """Return the `Config` arguments with which a temporary client joins while this machine's node is stopped.

        `seeds` is empty if the mesh has no other member that can be dialed.
        """
        seeds = dict.fromkeys([*self.settings.get("seeds", ()), *self._known_peers()])
        shared = {name: self.settings[name] for name in MESH_WIDE_SETTINGS if name in self.settings}
        return {"seeds": tuple(seeds)[:_MAX_SEEDS], "key_file": self.key_file, **shared}

    def save(self) -> None:
        """Write the settings and the variables, creating the directory. Raises ConfigError."""
        content = {"settings": dict(self.settings), "working_directory": self.working_directory}
        self.create_directory()
        with self._writing():
            if self.variables is None:
                self.variables_file.unlink(missing_ok=True)
            else:
                write_atomic(self.variables_file, _encoded(self.variables))
            write_atomic(self.directory / _FILE, _encoded(content | {"service": self.is_service}))

    def create_directory(self) -> None:
        """Create the directory unless it exists. Raises ConfigError."""
        with self._writing():
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    def remove(self) -> None:
        """Undo `save`. Raises ConfigError."""
        with self._writing():
            (self.directory / _FILE).unlink(missing_ok=True)
            self.variables_file.unlink(missing_ok=True)

    def archive(self) -> Path:
        """Move the settings, key, data and log into a new subdirectory, and return it. Raises ConfigError."""
        with self._writing():
            archive = Path(tempfile.mkdtemp(prefix=time.strftime("left-%Y%m%d-%H%M%S-"), dir=self.directory))
            for entry in reversed(_CONTENTS):  # the settings last, so that an interrupted move can be repeated
                with contextlib.suppress(FileNotFoundError):
                    (self.directory / entry).rename(archive / entry)
        return archive

    def restore_command(self, archive: Path) -> str:
        """Return a shell command that undoes `archive`. It fails instead of overwriting another mesh's files."""
        settings, source, target = (shlex.quote(str(one)) for one in (self.directory / _FILE, archive, self.directory))
        return f"test ! -e {settings} && mv {source}/* {target}"

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise ConfigError(
                f"{self.directory}: {error.strerror}; set {DIRECTORY_VARIABLE} to another directory"
            ) from None

    def _path(self, setting: str, default: str) -> Path:
        given = self.settings.get(setting)
        return Path(self.working_directory or self.directory, given) if given else self.directory / default

    def _known_peers(self) -> list[str]:
        try:
            peers = json.loads((self.data_dir / "peers.json").read_bytes())["peers"]
            return [peer["address"] for peer in peers if not is_virtual(peer["address"])]
        except OSError, ValueError, LookupError, TypeError, AttributeError:
            return []


def mesh_directory() -> Path:
    """Return the directory of the saved mesh, which may not exist. Raises ConfigError."""
    given = os.environ.get(DIRECTORY_VARIABLE)
    return (Path(given).expanduser() if given else state_dir() / "mesh").absolute()


def load_saved_mesh() -> SavedMesh | None:
    """Return the saved mesh, or None if there is none. Raises ConfigError if its file is unreadable or damaged."""
    try:
        path = mesh_directory() / _FILE
    except ConfigError:  # this user has no home directory
        return None
    match content := _read(path):
        case None:
            return None
        case {"settings": dict(settings), "working_directory": str() | None as working_directory}:
            variables = _read(path.with_name(_VARIABLES_FILE))
            if not all(isinstance(value, str) for value in (variables or {}).values()):
                raise _damaged(path.with_name(_VARIABLES_FILE))
            return SavedMesh(path.parent, settings, working_directory, content.get("service") is True, variables)
    raise _damaged(path)


def saved_run_store() -> str:
    """Return the `MESHNODE_RUNS` of the saved mesh's node, or an empty string. Raises ConfigError."""
    saved = load_saved_mesh()
    return "" if saved is None else (saved.variables or {}).get("MESHNODE_RUNS", "")


def _read(path: Path) -> dict[str, Any] | None:
    try:
        if isinstance(content := json.loads(path.read_bytes()), dict):
            return content
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise ConfigError(f"saved mesh {path}: {error.strerror}; make it readable") from None
    except ValueError, RecursionError:
        pass
    raise _damaged(path)


def _damaged(path: Path) -> ConfigError:
    return ConfigError(f"saved mesh {path} is damaged; remove the file and run `meshnode up` or `meshnode join` again")


def _encoded(content: Mapping[str, Any]) -> bytes:
    return f"{json.dumps(dict(content), indent=2)}\n".encode()
