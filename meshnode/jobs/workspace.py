"""The private folders and the environment variables of one attempt."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path

from meshnode.core.host.user_directories import unix_user
from meshnode.core.text.redaction import url_secrets
from meshnode.jobs.startup._meshnode_evaluations import FILE as EVALUATIONS_VARIABLE

STARTUP = Path(__file__).with_name("startup")
JOB_VARIABLE = "_MESHNODE_JOB"
FOLDER_VARIABLE = "_MESHNODE_JOB_FOLDER"
SEED_VARIABLE = "_MESHNODE_JOB_SEED"
#: These describe the host. Nothing else of the node's environment reaches a job.
HOST_VARIABLES = (
    *("PATH", "LANG", "LC_ALL", "TZ", "LD_LIBRARY_PATH", "CUDA_HOME", "CUDA_VISIBLE_DEVICES"),
    *("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"),
    *("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy"),
)
_TEMPORARY_PREFIX = "meshnode-job-"


@dataclass(frozen=True)
class Workspace:
    """An attempt's folders under `root`. Each attempt starts with new ones, so that it behaves like the first."""

    root: Path

    @property
    def project(self) -> Path:
        """The working directory, with a copy of the submitted files."""
        return self.root / "project"

    @property
    def temporary(self) -> Path:
        """The job's TMPDIR. It is in the system's, because the path of a Unix socket must be short."""
        return (self.root / "tmp").resolve()

    @property
    def evaluations(self) -> Path:
        """The file to which the job reports its DSPy evaluations."""
        return self.root / "evaluations.jsonl"

    def create(self) -> None:
        """Create the empty folders, replacing those of an earlier attempt. Raises OSError."""
        self.remove()
        self.root.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        (self.root / "home").mkdir(mode=0o700, parents=True)
        self.project.mkdir()
        (self.root / "tmp").symlink_to(tempfile.mkdtemp(prefix=_TEMPORARY_PREFIX))

    def remove(self) -> None:
        """Delete the folders, as far as that is possible."""
        if (self.root / "tmp").is_symlink() and self.temporary.name.startswith(_TEMPORARY_PREFIX):
            _remove_tree(self.temporary)
        _remove_tree(self.root)

    def variables(self, run_id: str, seed: int) -> dict[str, str]:
        """Return the environment that every job starts with."""
        return {
            "PATH": os.defpath,
            "LANG": "C.UTF-8",
            **host_variables(os.environ),
            "USER": unix_user(),
            "HOME": str(self.root / "home"),
            "TMPDIR": str(self.temporary),
            "PYTHONUNBUFFERED": "1",
            "PYTHONHASHSEED": str(seed),
            SEED_VARIABLE: str(seed),
            JOB_VARIABLE: run_id,
            FOLDER_VARIABLE: str(self.project),
            EVALUATIONS_VARIABLE: str(self.evaluations),
        }


def folder_name(run_id: str) -> str:
    """Return the name of a job's workspace. It has only digits, so it is equally many tokens long for every job.

    Text splitters such as LlamaIndex's count a file's path, so its length in tokens decides where they cut.
    """
    return f"{int.from_bytes(blake2b(run_id.encode(), digest_size=7).digest()):018d}"


def remove_leftovers(folder: Path) -> None:
    """Delete the workspaces that a killed node has left in a folder."""
    for link in folder.glob("*/tmp"):
        if link.is_symlink() and link.readlink().name.startswith(_TEMPORARY_PREFIX):
            Workspace(link.parent).remove()


def host_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the part of a node's environment that a job gets."""
    given = {name: environment[name] for name in HOST_VARIABLES if name in environment}
    return {name: value for name, value in given.items() if not url_secrets(value)}


def _remove_tree(root: Path) -> None:
    for folder, folders, _ in os.walk(root):  # a job may have made its folders read-only
        for path in (Path(folder, name) for name in folders):
            with suppress(OSError):
                if not path.is_symlink():
                    path.chmod(0o700)
    shutil.rmtree(root, ignore_errors=True)
