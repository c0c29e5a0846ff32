"""Error reporting of examples.llama. Serving is tested in tests/acceptance/test_real_model.py."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from examples import llama
from examples.processes import ROOT

pytest.importorskip("gguf", reason="needs `pip install '.[llama]'`")


def test_incomplete_folder_reports_missing_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "config.json").write_text("{}")
    with pytest.raises(llama.Failed, match=r"has no tokenizer\.json and no .*; use a SmolLM2-style model"):
        llama.fetch(str(tmp_path))


def test_unsupported_model_is_rejected_and_leaves_no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    contents = {"config.json": {"architectures": ["BertModel"]}, "tokenizer.json": {"pre_tokenizer": None}}
    for name in ("config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors"):
        (tmp_path / name).write_text(json.dumps(contents.get(name, {})))
    with pytest.raises(llama.Failed, match="has an unsupported architecture"):
        llama.fetch(str(tmp_path))
    assert list((tmp_path / "cache" / "meshnode" / "models").iterdir()) == []


def test_invalid_gguf_reports_the_server_log(tmp_path: Path) -> None:
    if llama._program() is None:
        pytest.skip(llama.NO_SERVER)
    (tmp_path / "bad.gguf").write_bytes(b"no model")
    command = [sys.executable, "-m", "examples.llama", "--model", str(tmp_path / "bad.gguf")]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=150)
    assert ran.returncode == 1
    assert ran.stderr.startswith("llama-server failed to start; last output:\n")
    assert "bad.gguf" in ran.stderr
