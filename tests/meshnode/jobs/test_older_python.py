"""A project may name a Python that is older than meshnode's."""

import asyncio
import os
import subprocess
import sys
from functools import partial

import pytest
from uv import find_uv_bin

from meshnode.jobs import api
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


async def test_an_earlier_meshnode_in_the_submitters_environment_does_not_change_the_python(lab, older, monkeypatch):
    for name in (".python-version", "requirements.txt"):
        (lab.folder / "project" / name).unlink()
    environment = lab.folder / "environment"
    create = [find_uv_bin(), "venv", "--quiet", "--no-project", "--python", f"3.{older}", environment]
    await asyncio.to_thread(subprocess.check_call, create)
    metadata = "Metadata-Version: 2.1\nName: meshnode\nVersion: 0.9.0\n"
    installed = {"meshnode-0.9.0.dist-info/METADATA": metadata, "meshnode/__init__.py": "VERSION = 'earlier'"}
    write_files(environment / f"lib/python3.{older}/site-packages", installed)
    monkeypatch.setattr(api, "package", partial(api.package, python=str(environment / "bin/python")))
    script = "import sys\nprint('RESULT', sys.version_info.minor, __import__('mesh' + 'node').VERSION)"
    found, log = await run(lab, await lab.start("host"), script)
    assert found == [older, "earlier"], log
