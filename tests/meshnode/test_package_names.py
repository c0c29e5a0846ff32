"""A user's own `channels.py` or `consensus.py` is named in the error that it causes."""

import subprocess
import sys

import pytest

APP = "import meshnode\napp = meshnode.App()\n"
LOAD = "import sys; from meshnode.programs.app import load_app; load_app(sys.argv[1])"


def python(folder, *arguments):
    return subprocess.run([sys.executable, *arguments], cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("name", ["channels", "consensus"])
def test_a_script_beside_such_a_file(tmp_path, name):
    (tmp_path / f"{name}.py").write_text("print('ran')")
    done = python(tmp_path, "-c", "import meshnode")
    assert f"{tmp_path / name}.py has the name" in done.stderr.splitlines()[-1]
    assert not done.stdout


@pytest.mark.parametrize(
    ("line", "location"),
    [("from consensus import app", "app:app"), ("import os, consensus", "app.py:app"), ("", "consensus:app")],
)
def test_an_app_that_imports_such_a_file(tmp_path, line, location):
    (tmp_path / "consensus.py").write_text(APP)
    (tmp_path / "app.py").write_text(APP + line)
    assert f"{tmp_path}/consensus.py has the name" in python(tmp_path, "-P", "-c", LOAD, location).stderr


def test_an_app_that_does_not_import_it_loads(tmp_path):
    (tmp_path / "consensus.py").write_text("raise SystemExit(1)")
    (tmp_path / "other.py").write_text("import consensus")
    (tmp_path / "app.py").write_text(APP)
    assert python(tmp_path, "-P", "-c", f"{LOAD}; import consensus.machines", "app:app").returncode == 0
