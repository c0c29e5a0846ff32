"""A command's temporary node ignores the settings that are meant for the host's own node."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshnode.cli.connection.temporary_node import temporary_node_config
from meshnode.state.wal import DirectoryLock

CLIENT = {"seeds": ("127.0.0.1:1",), "http": True}


@pytest.mark.parametrize(
    ("setting", "value", "kept"),
    [
        ("accept_apps", "apps", None),
        ("ready_file", "ready.json", None),
        ("token_file", "missing", None),
        ("bootstrap_expect", "3", None),
        ("app", "missing:app", None),
        ("advertise", "example.com:8700", None),
        ("advertise", "example.com", "example.com"),
        ("providers", "xai", ()),
        ("model_urls", "m=http://127.0.0.1:1/v1", {"m": "http://127.0.0.1:1/v1"}),
        ("gossip_profile", "wan", "wan"),
    ],
)
def test_a_client_keeps_only_what_it_can_use(monkeypatch: pytest.MonkeyPatch, setting, value, kept) -> None:
    monkeypatch.delenv("XAI_API_KEY", raising=False)
    monkeypatch.setenv(f"MESHNODE_{setting.upper()}", value)
    assert getattr(temporary_node_config(CLIENT), setting) == kept


def test_a_data_directory_in_use_is_left_to_its_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHNODE_DATA_DIR", str(tmp_path))
    monkeypatch.setenv("MESHNODE_NAME", "server")
    assert temporary_node_config({}).data_dir == tmp_path
    lock = DirectoryLock(tmp_path)
    try:
        config = temporary_node_config({"app": "app:app"})
    finally:
        lock.release()
    assert (config.data_dir, config.name, config.app) == (None, None, "app:app")
