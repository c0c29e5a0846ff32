"""The private folders and the environment variables of one attempt.

    JOBS/RUN                      a link to the workspace, by which a restarted node finds it
    PARENT/meshnode-SEED/         the workspace; a job shares its seed with its reuses, so they get the same path
        project/  home/  tmp/
        kept/                     restored for the next attempt
        .env                      ends the upward search of `load_dotenv()`
        owner                     the path of the link; locked by the node and the command's supervisor
        attempt                   its number, from the command's start until its last changes are stored
        unfinished                the files that the command was writing when a signal killed it
        has-results               present if result files stay here, because they could not be stored

PARENT is JOBS if that has no hidden part and nobody's files lie above it, and otherwise /var/tmp, which is also kept
through a reboot. A workspace is always a new folder, so another user cannot prepare it.

PARENT is also JOBS below /var/lib, unless it has a hidden part, and if /var/tmp is read-only. TMPDIR moves to /tmp if
its path would exceed 40 bytes.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from channels import forks
from meshnode.core.actor import JOB_VARIABLE
from meshnode.core.host.user_directories import unix_user
from meshnode.core.text.redaction import url_secrets
from meshnode.errors import StorageError
from meshnode.jobs.downloads import DOWNLOAD_VARIABLES, LOCATION_VARIABLES
from meshnode.jobs.startup._meshnode_evaluations import FILE as EVALUATIONS_VARIABLE
from meshnode.programs.script_state import WORKER_VARIABLE
from meshnode.shipping.overlay import Environment

STARTUP = Path(__file__).with_name("startup")
FOLDER_VARIABLE = "_MESHNODE_JOB_FOLDER"
WORKDIR_VARIABLE = "_MESHNODE_JOB_WORKDIR"  # only if that is a subfolder
SEED_VARIABLE = "_MESHNODE_JOB_SEED"
TAGS_VARIABLE = "_MESHNODE_JOB_TAGS"  # as JSON
#: These describe the host. Nothing else of the node's environment reaches a job.
HOST_VARIABLES = (
    *("PATH", "LANG", "LC_ALL", "TZ", "LD_LIBRARY_PATH", "CUDA_HOME", "CUDA_VISIBLE_DEVICES"),
    *("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"),
    *("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy"),
)
SHARED_PARENT = Path("/var/tmp")  # noqa: S108
MAX_TEMPORARY_LENGTH = 40  # a socket's path may have 103 bytes on macOS, and libraries add up to 60
OWN_FILES = frozenset(
    {".env", "owner", "attempt", "unfinished", "unfinished.new", "has-results", "evaluations.jsonl", "replay"}
)
_TEMPORARY_PREFIX = "meshnode-job-"


class Workspace:
    """An attempt's folders under `root`. Each attempt starts with new ones; see `kept_files` for what they get."""

    def __init__(self, link: Path) -> None:
        self._link = link
        self.root = Path(os.path.realpath(link))
        self.lock_descriptor: int | None = None

    @property
    def project(self) -> Path:
        """The working directory, with a copy of the submitted files."""
        return self.root / "project"

    @property
    def temporary(self) -> Path:
        """The job's TMPDIR. It is elsewhere if the workspace's path is too long for a Unix socket."""
        return (self.root / "tmp").resolve()

    @property
    def evaluations(self) -> Path:
        """The file to which the job reports its DSPy evaluations."""
        return self.root / "evaluations.jsonl"

    @property
    def attempt(self) -> int:
        """The attempt whose last changes are not stored yet, or 0."""
        with suppress(OSError, ValueError):
            return int((self.root / "attempt").read_text()) if self._is_own() else 0
        return 0

    @attempt.setter
    def attempt(self, number: int) -> None:
        (self.root / "attempt").write_text(str(number))

    @property
    def has_results(self) -> bool:
        """Whether it has result files that could not be stored."""
        return os.path.exists(self.root / "has-results")

    def mark_results(self) -> None:
        """Set `has_results`. Raises OSError."""
        (self.root / "has-results").touch()

    def unfinished_files(self) -> set[str]:
        """Return the paths of the files that the command was writing when it was killed."""
        with suppress(OSError, ValueError):
            return set(json.loads((self.root / "unfinished").read_text()))
        return set()

    def size(self) -> int:
        """Return the disk space that the files take, in bytes."""
        total = 0
        for top in {self.root, self.root if self.temporary.is_relative_to(self.root) else self.temporary}:
            for folder, _, names in os.walk(top):
                with suppress(OSError):
                    total += sum(os.lstat(os.path.join(folder, name)).st_blocks * 512 for name in names)
        return total

    def lock(self) -> bool:
        """Mark the workspace as in use. Return False if it already is, by any process."""
        try:
            if self._is_own():
                self._lock()
        except OSError as error:
            self.unlock()
            return not isinstance(error, BlockingIOError)
        return True

    def _lock(self) -> None:
        self.lock_descriptor = os.open(self.root / "owner", os.O_RDWR)
        forks.own_descriptor(self, self.lock_descriptor)
        fcntl.flock(self.lock_descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def unlock(self) -> None:
        """Undo `lock` or `create`. A supervisor that has inherited the lock still holds it."""
        descriptor, self.lock_descriptor = self.lock_descriptor, None
        if descriptor is not None:
            os.close(descriptor)

    def move(self, target: Path) -> None:
        """Move the workspace, so that the next attempt can have its link and path. Raises OSError.

        If `target` is on another disk, it becomes a link.
        """
        if target != self._link:
            target.parent.mkdir(mode=0o700, exist_ok=True)
            Workspace(target).remove()
            try:
                self.root = self.root.rename(target).resolve()
            except OSError:
                self.root = self.root.rename(tempfile.mkdtemp(prefix="meshnode-unstored-", dir=self.root.parent))
                (self.root / "owner").write_bytes(os.fsencode(target))
                target.symlink_to(self.root)
            self._link.unlink(missing_ok=True)
            self._link = target

    def create(self, seed: int, outer_dotenv: bytes = b"") -> None:
        """Create and lock the empty folders, replacing those of an earlier attempt. Raises OSError."""
        self.remove()
        self._link.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        root = _parent_for(self._link.parent.resolve()) / f"meshnode-{seed:08x}"
        try:
            root.mkdir(mode=0o700)
        except FileExistsError:
            root = Path(tempfile.mkdtemp(prefix=f"{root.name}-", dir=root.parent))
        self.root = root
        (root / "owner").write_bytes(os.fsencode(self._link))
        self._lock()
        self._link.symlink_to(root)
        (root / ".env").write_bytes(outer_dotenv)
        (root / "home").mkdir(mode=0o700)
        (root / "kept").mkdir()
        self.project.mkdir()
        if len(os.fsencode(root / "tmp")) <= MAX_TEMPORARY_LENGTH:
            (root / "tmp").mkdir(mode=0o700)
        else:
            short = "/tmp" if os.access("/tmp", os.W_OK) else None  # noqa: S108
            (root / "tmp").symlink_to(tempfile.mkdtemp(prefix=_TEMPORARY_PREFIX, dir=short))

    def remove(self) -> None:
        """Delete the folders, as far as that is possible."""
        if self._is_own():
            if (self.root / "tmp").is_symlink() and self.temporary.name.startswith(_TEMPORARY_PREFIX):
                _remove_tree(self.temporary)
            _remove_tree(self.root)
        with suppress(OSError):
            self._link.unlink()
        self.unlock()

    def _is_own(self) -> bool:
        """Whether `root` is this job's. If the system has cleaned it up, another job or user may have its name."""
        try:
            if not self._link.is_symlink() and self._link.is_dir():  # it was moved here, or is an earlier release's
                return True
            is_mine = self.root == self._link.readlink() and self.root.lstat().st_uid == os.geteuid()
            return is_mine and (self.root / "owner").read_bytes() == os.fsencode(self._link)
        except OSError:
            return False

    def variables(self, run_id: str, seed: int) -> dict[str, str]:
        """Return the environment that every job starts with."""
        return {
            "PATH": os.defpath,
            "LANG": "C.UTF-8",
            **host_variables(os.environ),
            **DOWNLOAD_VARIABLES,
            "USER": unix_user(),
            "HOME": str(self.root / "home"),
            "TMPDIR": str(self.temporary),
            "MESHNODE_KEEP_DIR": str(self.root / "kept"),
            "PYTHONUNBUFFERED": "1",
            "PYTHONHASHSEED": str(seed),
            SEED_VARIABLE: str(seed),
            JOB_VARIABLE: run_id,
            FOLDER_VARIABLE: str(self.project),
            EVALUATIONS_VARIABLE: str(self.evaluations),
        }


def remove_leftovers(folder: Path) -> None:
    """Delete the workspaces that a killed node has left in a folder before their command started."""
    for link in list(folder.glob("*")):
        old = link / "tmp"
        if Workspace(link).attempt:
            continue
        if link.is_symlink() or (old.is_symlink() and old.readlink().name.startswith(_TEMPORARY_PREFIX)):
            Workspace(link).remove()


def host_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the part of a node's environment that a job gets."""
    given = {name: environment[name] for name in HOST_VARIABLES if name in environment}
    return {name: value for name, value in given.items() if not url_secrets(value)}


def worker_variables(argv: Sequence[str], own: Iterable[str] = ()) -> dict[str, str]:
    """Return the variables that make a worker take on a script's arguments, and compare its state with the script's.

    own: the further variables that the worker gets, and the script does not.
    """
    of_host = [*HOST_VARIABLES, "HOME", "USER", "TMPDIR", "PYTHONPATH", "VIRTUAL_ENV", JOB_VARIABLE]
    of_host += [*DOWNLOAD_VARIABLES, *own]
    return {WORKER_VARIABLE: json.dumps({"argv": argv, "of_host": of_host})}


def home_variables() -> dict[str, str]:
    """Return the variables by which a job finds this user's own files."""
    return {name: os.environ[name] for name in ("HOME", *LOCATION_VARIABLES) if name in os.environ}


def install_hooks(environment: Environment, variables: Mapping[str, str], project: Path) -> dict[str, str]:
    """Make a job's interpreter load its hooks, and return the variables that do so for others. Raises StorageError."""
    try:
        environment.run_at_startup(
            STARTUP, {name: variables[name] for name in variables if name.startswith(JOB_VARIABLE)}
        )
    except OSError as error:
        raise StorageError(f"cannot write the job's files: {error.strerror}") from None
    own = (project / one for one in variables.get("PYTHONPATH", "").split(os.pathsep) if one)
    return {**variables, "PYTHONPATH": os.pathsep.join(map(str, (STARTUP, *own)))}


def _parent_for(jobs: Path) -> Path:
    """Return the folder in which to create a workspace."""
    # A system service's /var/tmp may be private, and is then emptied when the service stops.
    is_suitable = "/." not in str(jobs) and (jobs.is_relative_to("/var/lib") or not _is_below_files(jobs))
    return jobs if is_suitable or not os.access(SHARED_PARENT, os.W_OK) else SHARED_PARENT.resolve()


def _is_below_files(jobs: Path) -> bool:
    """Whether an upward search from the node's folder could find somebody's files, now or later."""
    if any(jobs.is_relative_to(os.path.realpath(top)) for top in (os.path.expanduser("~"), "/tmp", "/run")):  # noqa: S108
        return True
    try:
        return any(one.name[0] == "." or one.is_file() for above in jobs.parents[1:-1] for one in above.iterdir())
    except OSError:
        return True


def _remove_tree(root: Path) -> None:
    for folder, folders, _ in os.walk(root):  # a job may have made its folders read-only
        for path in (Path(folder, name) for name in folders):
            with suppress(OSError):
                if not path.is_symlink():
                    path.chmod(0o700)
    shutil.rmtree(root, ignore_errors=True)
