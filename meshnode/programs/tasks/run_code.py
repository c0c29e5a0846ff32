"""Identifies the code that a run's tasks must execute."""

from __future__ import annotations

import msgspec

from meshnode.programs.metric_labels import Labels

CODE = "code"  # the run setting that stores it
OWN_FILES = "own"  # in place of a digest: the app that a host was started with


class RunCode(msgspec.Struct, frozen=True, omit_defaults=True):
    """Either a shipped project, or the deployed apps that a run started with.

    app: the location of the app in a shipped project. files: the project's digest; empty for a job's project.
    run: the run or job that stores the project; empty during submission, when the caller serves it.

    deployed: the digests of the pushed apps that were current. versions: their app versions. release: the number of
    the program's release, if it had one. hosts: otherwise, the nodes that accept apps and offered the program.

    For a job: epoch: that of its attempt. argv: the script's. snapshots: packed; see `meshnode.programs.script_state`.
    labels: the option of its metrics that have none, given on resuming because the code cannot be edited.
    in_script: only the caller's threads may run the tasks, because its script has changed what they read.
    """

    app: str = ""
    files: str = ""
    run: str = ""
    deployed: tuple[str, ...] = ()
    versions: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    epoch: int = 0
    argv: tuple[str, ...] = ()
    snapshots: bytes = b""
    labels: Labels | None = None
    in_script: bool = False
    release: int = 0

    @property
    def is_shipped(self) -> bool:
        """Whether the run brings its own project."""
        return bool(self.app)

    @property
    def is_job(self) -> bool:
        """Whether the project is that of the job `run`."""
        return self.is_shipped and not self.files

    @property
    def script(self) -> str:
        """The path of the app's file in the project, if the app is not a package."""
        module = self.app.rpartition(":")[0]
        return module if module.endswith(".py") else f"{module.replace('.', '/')}.py"
