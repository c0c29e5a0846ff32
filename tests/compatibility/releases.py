"""The releases that must stay compatible, with their source from git."""

import subprocess
import tempfile
from functools import cache
from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
RELEASES = ("07a5279", "e4b05fb", "d75d012", "093d67c", "7b1e5c0", "131c1e1", "ee0ab4a")


@cache
def _folder():
    return tempfile.TemporaryDirectory(prefix="meshnode-releases-")


@cache
def code_of(release):
    """Return a temporary directory with the release's source, for use on PYTHONPATH."""
    folder = Path(_folder().name) / release
    folder.mkdir()
    archive = subprocess.run(["git", "archive", release], cwd=ROOT, capture_output=True, check=True).stdout
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive, check=True)
    return folder
