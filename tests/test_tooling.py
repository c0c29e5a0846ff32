"""The installer and the skip summary behind `make test`."""

from __future__ import annotations

import os
import runpy
import subprocess
import sys
from pathlib import Path

from tests.support.commands import ROOT

INSTALLER = runpy.run_path(str(ROOT / ".ci" / "install.py"))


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
