"""Environments built by the real uv from a local folder of wheels."""

import asyncio
import json
import os
import subprocess
import sys

import psutil
import pytest
from uv import find_uv_bin

import meshnode
from meshnode.errors import AppError
from meshnode.jobs.notebooks import NOTEBOOK_PACKAGES, notebook_command
from meshnode.shipping.installer_settings import installer_settings
from meshnode.shipping.package_files import conda_requirements, version_range
from meshnode.shipping.project_cache import ProjectCache
from meshnode.shipping.requirements import find_requirements
from meshnode.shipping.versions import Versions
from tests.meshnode.shipping.wheels import PACKAGE, local_index, write_files, write_wheel
from tests.support.waiting import has_ended, until

OWN_PACKAGE = os.path.realpath(meshnode.__file__)
SHOW = "import greeting; print(greeting.VERSION)"
PROJECT = "[project]\nname = 'p'\nversion = '1'\nrequires-python = '>=3.11'\ndependencies = [{!r}]\n"
BACKEND = "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']\n"


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run a command in a project's environment; return its output and uv's."""
    for name, value in local_index(tmp_path / "wheels").items():
        monkeypatch.setenv(name, value)

    async def run(name, files, *command):
        folder, log = write_files(tmp_path / name, files), []
        cache = ProjectCache(tmp_path / "the cache")
        async with cache.environment(folder, "tune.py", on_output=log.append) as environment:
            command = command or (environment.python, "tune.py")
            output = await asyncio.to_thread(subprocess.check_output, command, cwd=folder, env=environment.variables)
        return output.decode().strip(), b"".join(log).decode()

    return run


@pytest.mark.sweep
@pytest.mark.parametrize(
    "files",
    [
        {"requirements.txt": "greeting==1"},
        {"requirements.txt": "greeting==1", "pyproject.toml": "[tool.ruff]"},
        {"requirements.txt": "greeting==2", "pyproject.toml": PROJECT.format("greeting==1")},
        {
            "requirements.txt": "greeting==2",
            "tune.py": f"# /// script\n#\n# dependencies = ['greeting==1']\n# ///\n{SHOW}",
        },
    ],
)
async def test_packages_are_installed_once(run, files):
    output, log = await run("a", {"tune.py": SHOW} | files)
    assert output == "1"
    assert "greeting==1" in log
    assert await run("b", {"tune.py": SHOW, "more.py": ""} | files) == ("1", "")


POETRY = "[tool.poetry]\nname = 'p'\n[tool.poetry.dependencies]\npython = '^3.9'\ngreeting = {!r}\n"
POETRY += "[build-system]\nrequires = ['poetry-core']\nbuild-backend = 'poetry.core.masonry.api'"
LOCK = "[[package]]\nname = 'greeting'\nversion = '1'"


@pytest.mark.parametrize(
    "files",
    [
        {"pyproject.toml": POETRY.format("^1.0")},
        {"pyproject.toml": POETRY.format("*"), "poetry.lock": LOCK},
        {"pyproject.toml": PROJECT.format("greeting"), "pdm.lock": LOCK},
        {"pyproject.toml": PROJECT.format("greeting"), "requirements.txt": "-e .\ngreeting==1 \\\n  --hash=sha256:00"},
        {"Pipfile": "[packages]\ngreeting = '*'", "Pipfile.lock": '{"default": {"greeting": {"version": "==1"}}}'},
        {"environment.yml": "dependencies:\n- python\n- conda-forge::greeting=1=py_0"},
        {"environment.yml": "dependencies:\n- pip:\n  - -r pins.txt", "pins.txt": "greeting<2"},
        {"requirements/base.txt": "greeting==1"},
    ],
    ids=range(8),
)
@pytest.mark.slow
async def test_other_tools_pins_are_honored(run, files):
    assert (await run("a", {"tune.py": SHOW} | files))[0] == "1"


@pytest.mark.parametrize(
    ("files", "warning"),
    [
        ({"requirements.txt": "a==2", "pyproject.toml": PROJECT.format("a==1")}, "a==2 in requirements.txt"),
        ({"requirements.txt": "a", "Pipfile.lock": "{}"}, "from Pipfile.lock"),
        ({"other/requirements.txt": "a"}, "from other/requirements.txt"),
        ({"environment.yml": "dependencies: [a, cudatoolkit=12]"}, "not installed: cudatoolkit"),
        ({".python-version": "3.9.1\n"}, "Python 3.9 is not used"),
    ],
)
def test_pins_without_effect_are_named(tmp_path, files, warning):
    [found] = find_requirements(write_files(tmp_path, files), "tune.py").warnings
    assert warning in found


@pytest.mark.parametrize(
    ("given", "standard"),
    [("^0.2.3", ">=0.2.3,<0.3"), ("~1.2", ">=1.2,<1.3"), ("1.2.*", "==1.2.*"), (">= 1, < 3", ">=1,<3"), ("*", "")],
)
def test_poetry_ranges(given, standard):
    assert version_range(given) == standard


def test_conda_versions():
    text = "dependencies: [python=3.12.1=h1_0, a=2.9.post0=pyh_1, 'b >=1,<2', c 1.2.*, pytorch=2, zmq=4=h6_0]"
    assert conda_requirements(text, "") == (["a==2.9.post0", "b>=1,<2", "c==1.2.*", "torch==2.*"], "3.12.1", ["zmq"])


@pytest.mark.slow
async def test_later_attempts_get_the_first_versions_or_a_warning(run, tmp_path):
    files = {"lab/requirements.txt": "greeting", "lab/.python-version": "3.99"}
    folder, cache = write_files(tmp_path / "a", files), ProjectCache(tmp_path / "cache")

    async def build(earlier=None):
        async with cache.environment(folder, "lab/tune.py", on_output=len, earlier=earlier) as environment:
            return environment

    first = await build()
    assert first.versions.packages == {"greeting": "2"}
    assert "Python 3.99" in first.warnings[0]
    assert (await build(Versions(first.versions.requirements, {"greeting": "1"}))).versions.packages["greeting"] == "1"
    assert (
        "greeting 2 instead of 0" in (await build(Versions(first.versions.requirements, {"greeting": "0"}))).warnings[1]
    )
    assert (await build(Versions("of another list", {"greeting": "1"}))).versions == first.versions


@pytest.mark.slow
async def test_lock_pins_the_versions(run, tmp_path):
    write_wheel(tmp_path / "old", "greeting", "1")
    folder = write_files(tmp_path / "a", {"pyproject.toml": PROJECT.format("greeting")})
    lock = ["lock", "--no-cache", "--offline", "--no-index", "-f", tmp_path / "old", "-p", sys.executable]
    await asyncio.to_thread(subprocess.run, [find_uv_bin(), *lock], cwd=folder, check=True, env={})
    assert (await run("a", {"tune.py": SHOW}))[0] == "1"


@pytest.mark.slow
async def test_change_in_an_included_file_builds_a_new_environment(run):
    for version in "12":
        files = {"tune.py": SHOW, "requirements.txt": "-r more/base.txt", "more/base.txt": f"greeting=={version}"}
        assert (await run(version, files))[0] == version


async def test_project_without_requirements_uses_the_nodes_packages(run):
    assert await run("a", {"tune.py": "import psutil; print(psutil.__file__)"}) == (psutil.__file__, "")


async def test_installed_project_is_imported_from_its_own_checkout(run):
    for name in "ab":
        code = f"import greeting\ndef main(): print({name!r})"
        output, log = await run(name, {"pyproject.toml": PACKAGE, "src/tuner/__init__.py": code}, "tune")
        assert (output, bool(log)) == (name, name == "a")


@pytest.mark.slow
async def test_copied_local_package_follows_its_source(run):
    for name in "ab":
        files = {"lib/pyproject.toml": PACKAGE, "lib/src/tuner/__init__.py": f"print({name!r})"}
        assert (await run(name, files | {"requirements.txt": "./lib", "tune.py": "import tuner"}))[0] == name


@pytest.mark.parametrize("requirement", ["meshnode>=9", "plugin", "greeting"])
async def test_meshnode_is_the_nodes_own_and_never_the_indexs(run, tmp_path, requirement):
    write_wheel(tmp_path / "wheels", "meshnode", "9")
    write_wheel(tmp_path / "wheels", "plugin", "1", "meshnode")
    script = "import meshnode, msgspec, os; print(os.path.realpath(meshnode.__file__))"
    output, log = await run("a", {"requirements.txt": requirement, "tune.py": script})
    assert output == OWN_PACKAGE
    assert "meshnode==9" not in log


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"requirements.txt": "missing-package"}, "missing-package was not found"),
        ({"pyproject.toml": "[project"}, "not valid TOML"),
        ({"pyproject.toml": "project = 1"}, "malformed"),
    ],
)
async def test_failed_install_reports_why_and_is_not_cached(run, tmp_path, files, message):
    with pytest.raises(AppError, match=message):
        await run("a", files)
    assert not list(tmp_path.glob("the cache/packages-*"))


async def test_build_script_gets_no_secrets_and_dies_on_cancellation(run, tmp_path, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "made-up")
    monkeypatch.setenv("UV_PUBLISH_TOKEN", "made-up")
    backend = "import json, os, time\njson.dump([os.getpid(), dict(os.environ)], open('tmp', 'w'))\n"
    backend += "os.rename('tmp', 'seen')\ntime.sleep(100)"
    task = asyncio.create_task(run("a", {"pyproject.toml": BACKEND, "backend.py": backend}))
    while not (tmp_path / "a/seen").exists():
        assert not (await asyncio.wait([task], timeout=0.05))[0], task.result()
    pid, variables = json.loads((tmp_path / "a/seen").read_text())
    assert not has_ended(pid)
    task.cancel()
    await asyncio.wait([task])
    assert "made-up" not in variables.values()
    await until(lambda: has_ended(pid), "the end of the build", within_s=10)


def test_pip_settings_are_translated_and_uvs_own_win(tmp_path):
    (tmp_path / "pip.conf").write_text("[global]\nindex-url = http://a\ncert = a.pem\n[install]\nproxy = http://p")
    host = {"PIP_CONFIG_FILE": str(tmp_path / "pip.conf"), "PIP_INDEX_URL": "http://b", "SSL_CERT_FILE": "b.pem"}
    variables, _ = installer_settings(host)
    assert variables.items() >= {"UV_INDEX_URL": "http://b", "SSL_CERT_FILE": "b.pem", "HTTP_PROXY": "http://p"}.items()
    assert "UV_INDEX_URL" not in installer_settings(host, has_own_index=True)[0]


async def test_a_jobs_own_pip_gets_the_hosts_indexes_without_passwords(run, tmp_path, monkeypatch):
    (tmp_path / "pip.conf").write_text("[global]\ntrusted-host = mirror\nextra-index-url = http://me:hunter22@mirror/")
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.delenv("PIP_EXTRA_INDEX_URL", raising=False)
    output, _ = await run("a", {"tune.py": "", "requirements.txt": "greeting"}, "env")
    assert {"PIP_TRUSTED_HOST=mirror", "PIP_NO_INDEX=1"} <= set(output.split())
    assert "hunter22" not in output


@pytest.mark.slow
async def test_notebook_streams_its_output_and_leaves_a_copy_after_a_failure(tmp_path):
    sources = ["import helper; print(helper.NAME)", "int(input('n?')) * 7", "input()", "print('never')"]
    stale = [{"output_type": "stream", "name": "stdout", "text": "stale"}]
    cells = [
        {"cell_type": "code", "source": source, "metadata": {}, "outputs": stale, "execution_count": 1}
        for source in sources
    ]
    kernel = {"kernelspec": {"name": "on-the-laptop", "display_name": "x"}}
    notebook = json.dumps({"cells": cells, "metadata": kernel, "nbformat": 4, "nbformat_minor": 4})
    folder = write_files(tmp_path / "a", {"lab/tune.ipynb": notebook, "lab/helper.py": "NAME = 'hello'"})
    (folder / "lab/tune.ipynb").write_text(notebook, "utf-16")
    cache = ProjectCache(tmp_path / "cache")
    async with cache.environment(folder, "lab/tune.ipynb", on_output=print, extra=NOTEBOOK_PACKAGES[:2]) as environment:
        command = notebook_command(environment, "lab/tune.ipynb")
        variables = {**environment.variables, "HOME": str(tmp_path)}
        options = {"cwd": folder, "env": variables, "input": b"6\n", "capture_output": True}
        done = await asyncio.to_thread(subprocess.run, command, **options)
    assert (done.returncode, done.stdout) == (1, b"hello\nn?\n42\n\n"), done.stderr
    assert b"EOFError" in done.stderr
    executed = json.loads((folder / "lab/tune.executed.ipynb").read_text())
    kinds = [[output["output_type"] for output in cell["outputs"]] for cell in executed["cells"]]
    assert kinds == [["stream"], ["execute_result"], ["error"], []]
