"""The gateway's API key, which is persistent and shared by a user's nodes."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from meshnode.core.text.redaction import HIDDEN, hide_in_text
from meshnode.errors import ConfigError
from meshnode.gateway.api_key import SharedKey


def model_key(path: Path | None) -> str | None:
    return SharedKey(path).current()


@pytest.fixture(autouse=True)
def own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "meshnode" / "model.key"


def test_key_is_stable_and_owner_only(own: Path) -> None:
    key = model_key(None)
    assert model_key(None) == key == own.read_text().strip()
    assert stat.S_IMODE(own.stat().st_mode) == 0o600
    assert [path.name for path in own.parent.iterdir()] == ["model.key"]


def test_key_is_redacted() -> None:
    assert hide_in_text(f"refused {model_key(None)}") == f"refused {HIDDEN}"


def test_explicit_key_file_must_be_valid(tmp_path: Path) -> None:
    file = tmp_path / "key"
    file.write_text("correct-horse-battery-staple\n")
    assert model_key(file) == "correct-horse-battery-staple"
    file.write_text("short")
    with pytest.raises(ConfigError, match=r"model key file .* at least 20"):
        model_key(file)
    with pytest.raises(ConfigError, match=r"model key file .*No such file"):
        model_key(tmp_path / "nowhere")


def test_broken_default_key_file_does_not_prevent_startup(own: Path) -> None:
    own.parent.write_text("a file where the folder should be")
    assert model_key(None) != model_key(None)
    own.parent.unlink()
    own.parent.mkdir()
    own.write_text("")
    assert model_key(None) != model_key(None)
