"""A project may name a Python that is older than meshnode's."""

import os
import subprocess
import sys

import pytest
from uv import find_uv_bin

from tests.meshnode.jobs.lab import log_of
from tests.meshnode.shipping.wheels import local_index, write_files

pytestmark = pytest.mark.slow

SHOW = "import greeting, random, sys\nprint('RESULT', sys.version_info.minor, random.random())\n"


@pytest.fixture
def older(lab, monkeypatch):
    """The minor version of an older Python on this machine, which the lab's project names."""
    command = [find_uv_bin(), "python", "find", "--system", "--no-project", "--show-version", ">=3.8,<3.14"]
    found = subprocess.run(command, capture_output=True, text=True)
    if found.returncode and not os.environ.get("CI"):
        pytest.skip("needs a second Python, from 3.8 to 3.13")
    minor = found.stdout.split(".")[1]
    write_files(lab.folder / "project", {".python-version": f"3.{minor}", "requirements.txt": "greeting"})
    for name, value in local_index(lab.folder / "wheels").items():
        monkeypatch.setenv(name, value)
    return minor


async def run(lab, host, script, **options):
    """Return the words of the script's result, and the whole log."""
    job = await lab.submit(host, script, **options)
    result = await job.wait()
    log = await log_of(job)
    assert result.exit_code == 0, log
    return log.partition("RESULT")[2].split()[:2], log


async def test_a_job_runs_on_it_with_the_startup_modules(lab, older):
    host = await lab.start("host")
    first, log = await run(lab, host, SHOW, name="first")
    second, _ = await run(lab, host, SHOW, reuse="first")
    assert first[0] == older
    assert second == first, "they seed the generator"
    assert "Error" not in log


async def test_a_job_that_imports_meshnode_gets_the_nodes_python_and_a_warning(lab, older):
    (minor, _), log = await run(lab, await lab.start("host"), f"import meshnode\n{SHOW}")
    assert minor == str(sys.version_info.minor)
    assert f"the project's Python 3.{older} failed here, so it is not used" in log
    assert "Python>=3.14" in log, "uv names the cause"
