"""The saved mesh: its location, its file, and the settings that clients take from it."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from meshnode import Config
from meshnode.core.host.saved_mesh import SavedMesh, load_saved_mesh, mesh_directory
from meshnode.errors import ConfigError


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("MESHNODE_MESH_DIR", str(tmp_path / "mesh"))
    return tmp_path / "mesh"


def test_a_saved_mesh_loads_as_it_was_saved(directory: Path) -> None:
    assert load_saved_mesh() is None
    saved = SavedMesh(mesh_directory(), {"seeds": ["server:7700"], "data_dir": "state"}, "/srv/app")
    saved.save()
    assert load_saved_mesh() == saved
    assert (saved.data_dir, saved.key_file) == (Path("/srv/app/state"), directory / "mesh.key")
    assert directory.stat().st_mode & 0o777 == 0o700


def test_a_client_also_tries_the_peers_that_the_node_last_knew(directory: Path) -> None:
    saved = SavedMesh(directory, {"seeds": ["server:7700"], "gossip_profile": "wan", "workers": 4})
    saved.data_dir.mkdir(parents=True)
    (saved.data_dir / "peers.json").write_text(json.dumps({"peers": [{"address": "10.0.0.2:7700"}]}))
    config = Config(**saved.client_settings())
    assert (config.seeds, config.gossip_profile, config.workers) == (("server:7700", "10.0.0.2:7700"), "wan", 1)


def test_two_departures_in_one_second_keep_both_keys(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    strftime = time.strftime
    monkeypatch.setattr(time, "strftime", lambda layout: strftime(layout, time.gmtime(0)))
    saved = SavedMesh(directory)
    archives = {}
    for key in ("first", "second"):
        saved.save()
        saved.key_file.write_text(key)
        archives[key] = saved.archive()
    assert load_saved_mesh() is None
    for key, archive in archives.items():
        assert (archive / "mesh.key").read_text() == key
        assert archive.name.startswith("left-19700101-000000")
        assert archive.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("content", [b"", b"[]", b'{"settings": 3, "working_directory": null}', b"\xff"])
def test_a_damaged_file_is_named(directory: Path, content: bytes) -> None:
    directory.mkdir()
    (directory / "mesh.json").write_bytes(content)
    with pytest.raises(ConfigError, match=r"mesh\.json is damaged"):
        load_saved_mesh()
