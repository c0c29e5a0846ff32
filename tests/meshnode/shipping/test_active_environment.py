"""A submitter's real virtual environment, reproduced on its own machine and on another."""

import asyncio
import shutil
import subprocess
import sys

import pytest
from uv import find_uv_bin

from meshnode.errors import AppError
from meshnode.jobs.request import package
from meshnode.shipping.project_cache import ProjectCache
from tests.meshnode.shipping.wheels import PACKAGE, local_index, write_files, write_wheel

SHOW = "import greeting; print(greeting.VERSION)"
EVERYWHERE = pytest.mark.parametrize("is_elsewhere", [False, True])


class Submitter:
    def __init__(self, folder):
        self.folder, self.project, self.venv, self.wheels = (folder / one for one in ("", "project", "env", "wheels"))
        subprocess.check_call([find_uv_bin(), "venv", "-q", "--python", sys.executable, self.venv])
        write_wheel(self.wheels, "plugin", "1")
        self.install("greeting==1", "plugin")

    def install(self, *arguments):
        options = ["-q", "--no-cache", "--no-index", "-f", self.wheels, "--python", self.venv]
        subprocess.check_call([find_uv_bin(), "pip", "install", *options, *arguments])

    def describe(self, files):
        return package(["tune.py"], write_files(self.project, files), {}, python=None).request.project.environment

    async def run(self, files, is_elsewhere=False, earlier=None):
        active, cache, self.log = self.describe({"tune.py": SHOW} | files), ProjectCache(self.folder / "cache"), []
        checkout = shutil.copytree(self.project, self.folder / "checkout", dirs_exist_ok=True)
        if is_elsewhere:
            shutil.rmtree(self.venv)
        building = cache.environment(checkout, "tune.py", on_output=self.log.append, active=active, earlier=earlier)
        async with building as self.built:
            command = [self.built.python, "tune.py"]
            return (await asyncio.to_thread(subprocess.check_output, command, cwd=checkout, text=True)).strip()


@pytest.fixture
def user(tmp_path, monkeypatch):
    for name, value in (local_index(tmp_path / "wheels") | {"VIRTUAL_ENV": str(tmp_path / "env")}).items():
        monkeypatch.setenv(name, value)
    return Submitter(tmp_path)


@pytest.mark.sweep
@EVERYWHERE
@pytest.mark.parametrize(("listed", "version"), [(None, "1"), ("greeting", "1"), ("plugin", "1"), ("greeting>1", "2")])
async def test_its_versions_apply_unless_the_project_pins_others(user, is_elsewhere, listed, version):
    assert await user.run({"requirements.txt": listed} if listed else {}, is_elsewhere) == version
    assert ("greeting 2 instead of 1" in user.built.shortfall) == (version == "2")


@EVERYWHERE
async def test_the_job_has_all_of_its_packages_and_none_of_the_nodes(user, is_elsewhere):
    script = "from importlib.util import find_spec; print(bool(find_spec('plugin')), find_spec('msgspec'))"
    assert await user.run({"tune.py": script}, is_elsewhere) == "True None"


@EVERYWHERE
async def test_an_editable_project_is_imported_from_the_checkout(user, is_elsewhere):
    user.install("-e", write_files(user.project, {"pyproject.toml": PACKAGE, "src/tuner/__init__.py": SHOW}))
    output = await user.run({"tune.py": "import tuner; print(tuner.__file__)"}, is_elsewhere)
    assert output.split() == ["1", str(user.folder / "checkout/src/tuner/__init__.py")]


async def test_a_reuse_follows_an_upgrade_and_is_cached_otherwise(user):
    files = {"requirements.txt": "greeting"}
    await user.run(files)
    assert (await user.run(files, earlier=user.built.versions), user.log) == ("1", [])
    user.install("greeting==2")
    assert await user.run(files, earlier=user.built.versions) == "2"


async def test_an_unavailable_package_is_named(user):
    next(user.wheels.glob("plugin-*")).unlink()
    assert await user.run({}, is_elsewhere=True) == "1"
    assert "no plugin 1" in user.built.shortfall


async def test_an_unavailable_version_of_an_import_stops_the_job_except_on_its_own_machine(user):
    next(user.wheels.glob("greeting-1*")).unlink()
    assert await user.run({}) == "1"
    with pytest.raises(AppError, match="greeting 2 instead of 1"):
        await user.run({}, is_elsewhere=True)


async def test_a_working_environment_stands_in_for_a_list_that_cannot_be_installed(user):
    for _ in range(2):
        assert await user.run({"requirements.txt": "greeting==9"}) == "1"
        assert "greeting==9" in user.built.shortfall


def test_an_environment_in_which_the_script_cannot_start_is_not_used(user, monkeypatch):
    assert user.describe({"tune.py": "try: import msgspec\nexcept ImportError: pass"}).prefix == str(user.venv)
    assert user.describe({"tune.py": "import helper", "helper.py": "import msgspec"}) is None
    monkeypatch.delenv("VIRTUAL_ENV")
    monkeypatch.setenv("PATH", str(user.venv / "bin"))
    assert user.describe({"tune.py": SHOW}).imported == ["greeting"]
    assert user.describe({"tune.py": "def main():\n    import msgspec"}).prefix == sys.prefix
