"""The system's settings file may be private to a service."""

import os
import subprocess
import sys

import pytest

FIND = (
    "import pathlib, sys; from meshnode.core.config import sources; "
    "sources.SYSTEM_FILE = pathlib.Path(sys.argv[1]); print(sources.find_file(None))"
)


@pytest.mark.slow
@pytest.mark.parametrize("private", ["etc", "etc/meshnode.toml", None])
def test_an_unreadable_system_file_is_skipped(tmp_path, private):
    (tmp_path / "etc").mkdir()
    (file := tmp_path / "etc/meshnode.toml").touch()
    if private:
        (tmp_path / private).chmod(0)
    as_user = ["unshare", "--map-user=1000"] if os.geteuid() == 0 else []  # no permission stops root
    command = [*as_user, sys.executable, "-c", FIND, file]
    done = subprocess.run(
        command, env={"HOME": str(tmp_path), "PATH": os.environ["PATH"]}, capture_output=True, text=True
    )
    (tmp_path / "etc").chmod(0o700)
    assert done.stdout == f"{None if private else file}\n", done.stderr
