"""What cannot be served is told in one line; what can is asked in tests/meshnode/server/gateway/test_real_model.py."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from examples import llama
from examples.processes import ROOT

pytest.importorskip("gguf", reason="needs `pip install '.[llama]'`")


def test_a_folder_without_a_model_says_what_it_lacks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "config.json").write_text("{}")
    with pytest.raises(llama.Failed, match=r"has no tokenizer\.json and no .*; name a model built as SmolLM2 is"):
        llama.fetch(str(tmp_path))


def test_a_model_of_another_kind_is_refused_and_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    told = {"config.json": {"architectures": ["BertModel"]}, "tokenizer.json": {"pre_tokenizer": None}}
    for name in ("config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors"):
        (tmp_path / name).write_text(json.dumps(told.get(name, {})))
    with pytest.raises(llama.Failed, match="is not built as SmolLM2 is"):
        llama.fetch(str(tmp_path))
    assert list((tmp_path / "cache" / "meshnode" / "models").iterdir()) == []


def test_a_file_that_is_none_is_told_with_the_servers_last_words(tmp_path: Path) -> None:
    if llama._program() is None:
        pytest.skip(llama.NO_SERVER)
    (tmp_path / "bad.gguf").write_bytes(b"no model")
    command = [sys.executable, "-m", "examples.llama", "--model", str(tmp_path / "bad.gguf")]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=150)
    assert ran.returncode == 1
    assert ran.stderr.startswith("llama.cpp's server does not serve; it said last:\n")
    assert "bad.gguf" in ran.stderr
