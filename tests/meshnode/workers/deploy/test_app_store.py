"""A host's directory of apps."""

import pytest

from consensus.machines.releases import Code, Release
from meshnode import Config
from meshnode.errors import ConfigError, StorageError
from meshnode.shipping.bundle import file_of
from meshnode.workers.deploy import app_store
from meshnode.workers.deploy.app_store import AppStore, open_app_store

RELEASES = [Release(Code("abc"), number=1)]


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"insecure": 1}, "requires a mesh with a key"),
        ({"app": "/srv/app.py:app"}, "set which app to load"),
        ({"app": "../app.py:app"}, "set which app to load"),
        ({"role": "client"}, "runs no programs"),
        ({"workers": 0}, "runs no programs"),
    ],
)
def test_invalid_accept_apps_config_is_rejected(tmp_path, settings, why):
    good = {"accept_apps": tmp_path / "apps", "key_file": tmp_path / "mesh.key", "app": "app:app"}
    assert open_app_store(Config(**good)) is not None
    with pytest.raises(ConfigError, match=why):
        open_app_store(Config(**{**good, **settings}))


def test_incomplete_checkout_leaves_nothing(tmp_path, monkeypatch):
    def full(folder):
        raise OSError(28, "No space left on device")

    store = AppStore(tmp_path)
    monkeypatch.setattr(app_store, "sync_folder", full)
    with pytest.raises(StorageError, match="No space left"):
        store.check_out("abc", [file_of("x/y", b"1")])
    assert (store.find(Code("abc")), list(tmp_path.glob("*/*"))) == (None, [])


def test_only_unneeded_folders_of_releases_are_deleted(tmp_path):
    own = tmp_path / "202611-experiment/notes"
    own.parent.mkdir()
    own.write_text("mine")
    store = AppStore(tmp_path)
    needed = store.check_out("abc", [file_of("a", b"1")])
    store.check_out("def", [file_of("a", b"2")])
    store.discard_except({"abc"})
    store.delete_discarded()
    assert {path for path in tmp_path.rglob("*") if path.is_file()} == {own, needed / "a"}


def test_only_hosts_without_an_app_share_a_directory(tmp_path):
    first = AppStore(tmp_path)
    assert first.lock()
    assert not AppStore(tmp_path).lock()
    first.save(RELEASES)
    with pytest.raises(ConfigError, match="another node stores its apps there"):
        AppStore(tmp_path).lock()
    first.unlock()


def test_own_directory_becomes_private_after_a_kubernetes_mount(tmp_path):
    AppStore(tmp_path).save(RELEASES)
    for path in (tmp_path, *tmp_path.rglob("*")):  # as the kubelet applies `fsGroup`
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))
    assert AppStore(tmp_path).releases == RELEASES
    assert tmp_path.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(("mode", "is_ours"), [(0o770, False), (0o1777, True)])
def test_shared_directory_is_rejected_and_left_unchanged(tmp_path, monkeypatch, mode, is_ours):
    tmp_path.chmod(mode)
    monkeypatch.setattr("os.getuid", lambda: tmp_path.stat().st_uid + (not is_ours))
    with pytest.raises(ConfigError, match="writable by other users"):
        AppStore(tmp_path)
    assert tmp_path.stat().st_mode & 0o1777 == mode


@pytest.mark.parametrize("name", ["releases.json", "state.json"])
def test_a_corrupt_record_is_reported(tmp_path, name):
    (tmp_path / name).write_text("{")
    with pytest.raises(ConfigError, match=f"{name} can't be read"):
        AppStore(tmp_path)
