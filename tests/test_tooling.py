"""The installer, the pinned versions, the stages of CI and the skip summary."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.meshnode.shipping.wheels import local_index, write_files
from tests.support.commands import ROOT

INSTALLER = runpy.run_path(str(ROOT / ".ci" / "install.py"))
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def requirements_in(path: str) -> list[Requirement]:
    lines = (line.partition("#")[0].strip() for line in (ROOT / path).read_text().splitlines())
    return [Requirement(line) for line in lines if line]


def test_each_range_that_make_installs_has_a_pin_within_it() -> None:
    pins = {}
    for pin in requirements_in(".ci/pins.txt"):
        assert (pin.url, [one.operator for one in pin.specifier]) == (None, ["=="])
        pins[pin.name] = str(pin.specifier).removeprefix("==")
    extras = ",".join(re.findall(r"-e '\.\[(.+)\]'", (ROOT / "Makefile").read_text())).split(",")
    lines = [line for extra in set(extras) - {"bench"} for line in PROJECT["optional-dependencies"][extra]]
    ranges = [*map(Requirement, PROJECT["dependencies"] + lines), *requirements_in("docs/requirements.txt")]
    found = {one: pins.get(canonicalize_name(one.name)) for one in ranges}
    assert [str(one) for one, pin in found.items() if pin is None or pin not in one.specifier] == [], "run `make pins`"


@pytest.mark.slow  # it runs pip several times
@pytest.mark.parametrize("installer", ["uv", "pip"])
def test_pinned_versions_are_installed_or_else_the_ranges_with_a_warning(tmp_path: Path, installer: str) -> None:
    venv.create(tmp_path / "venv", symlinks=True)
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), **local_index(tmp_path / "wheels")}
    if installer == "uv":  # which has no translation for this setting
        del environment["PIP_NO_INDEX"]
        environment["PIP_INDEX_URL"] = (tmp_path / "wheels").as_uri()

    def install(pin: str) -> tuple[list[str], bool, bool, bool]:
        (tmp_path / "pins").write_text(pin)
        command = [sys.executable, ROOT / ".ci/install.py", "venv", "--upgrade", "greeting"]
        variables = environment | {"PINS": "pins"}
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=True)
        installed = [path.stem for path in tmp_path.glob("venv/lib/*/site-packages/greeting-*")]
        is_pinned = not (tmp_path / "venv/unpinned").exists()
        return installed, is_pinned, "using the ranges" in done.stderr, "with pip" in done.stderr

    assert install("greeting==1") == (["greeting-1"], True, False, installer == "pip")
    assert install("greeting==3") == (["greeting-2"], False, True, True)


CI_STAGES = {"install": "install", "lint": "ruff", "types": "mypy", "docs": "docs", "clients": "clients"}


@pytest.mark.parametrize(
    ("failing", "not_run"),
    [
        (None, []),
        ("install", ["lint", "types", "docs", "clients"]),
        ("lint", ["types", "docs", "clients"]),
        ("types", ["clients"]),
        ("docs", []),
    ],
)
def test_ci_stops_at_a_lint_failure_continues_after_others_and_lists_each_result(tmp_path, failing, not_run) -> None:
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    rules = [f"{target}:\n\texit {int(stage == failing)}\n" for stage, target in CI_STAGES.items()]
    write_files(tmp_path, {"Makefile": "".join(rules) + "spelling:\n"})
    command = ["bash", tmp_path / ".ci/run", "--release", *CI_STAGES]
    done = subprocess.run(command, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)
    expected = dict.fromkeys([*CI_STAGES, "total"], "passed") | dict.fromkeys(not_run, "not run")
    if failing:
        expected |= {failing: "FAILED", "total": "FAILED"}
    assert dict(re.findall(r"^(\w+) +\d+:\d\d  (.+)", done.stdout, re.MULTILINE)) == expected
    assert done.returncode == bool(failing)


def test_uv_gets_the_index_and_certificate_that_pip_would_use(tmp_path: Path) -> None:
    listing = [
        ":env:.index-url='https://mirror.invalid/simple?a=b'",
        "download.cert='/other.pem'",
        "global.cert='/ca.pem'",
        rf"global.find-links='\n{tmp_path}\n{tmp_path}/missing'",
        "global.index-url='https://overridden.invalid'",
        "global.timeout='5'",
    ]
    assert INSTALLER["uv_environment"](INSTALLER["pip_settings"]("\n".join(listing))) == {
        "SSL_CERT_FILE": "/ca.pem",
        "UV_FIND_LINKS": str(tmp_path),
        "UV_INDEX_STRATEGY": "unsafe-best-match",
        "UV_INDEX_URL": "https://mirror.invalid/simple?a=b",
    }


def test_a_pip_setting_without_a_translation_rules_out_uv() -> None:
    assert INSTALLER["uv_environment"]({"no-index": "true"}) is None


def test_the_last_line_lists_every_skip(tmp_path: Path) -> None:
    (tmp_path / "test_module.py").write_text("import pytest\npytest.skip('two\\nlines', allow_module_level=True)")
    (tmp_path / "test_functions.py").write_text(
        "import pytest\n"
        "def test_server(): pytest.skip('llama.cpp is not installed')\n"
        "def test_weights(): pytest.skip('SmolLM2 is not here')\n"
    )
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.skip_summary"]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True)
    assert result.stdout.splitlines()[-1].startswith("Skipped 3: 2 for a real model (make llm), 1 (two lines). ")
