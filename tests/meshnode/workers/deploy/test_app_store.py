"""Atomic storage of pushed apps."""

import msgspec
import pytest

from meshnode.errors import ConfigError, InvalidInput, MeshError
from meshnode.shipping.bundle import File, file_of
from meshnode.workers.deploy import app_store as keeping
from meshnode.workers.deploy.app_store import AppStore, AppStoreState, FileChanges


def take(store, **contents):
    arrived, changes = store.write([file_of(name, text.encode()) for name, text in contents.items()], "host-a")
    store.switch(arrived)
    return changes


def names(root):
    return sorted(entry.name for entry in root.iterdir())


def test_app_survives_a_restart(tmp_path):
    store = AppStore(tmp_path / "apps")
    assert store.folder is None
    assert take(store, a="1", b="2") == FileChanges(["a", "b"])
    assert take(store, a="1", b="3", c="4") == FileChanges(["c"], ["b"])
    again = AppStore(tmp_path / "apps")
    assert again.folder == store.folder
    assert {path.name: path.read_text() for path in again.folder.iterdir()} == {"a": "1", "b": "3", "c": "4"}
    assert again.state.previous.sender == "host-a"


def test_unmodified_files_need_not_be_resent(tmp_path):
    store = AppStore(tmp_path)
    take(store, a="1", b="2")
    known = {one.path: one for one in store.files()}
    arrived, _ = store.write([known["a"], file_of("b", b"3")], "")
    store.switch(arrived)
    assert (store.folder / "a").read_text() == "1"
    (store.folder / "a").write_text("changed")
    assert [one.path for one in store.files()] == ["b"]
    with pytest.raises(InvalidInput, match="'a' was not sent"):
        store.write([known["a"]], "")


def test_incomplete_push_leaves_nothing(tmp_path, monkeypatch):
    store = AppStore(tmp_path)
    take(store, a="1")
    there = names(tmp_path)
    good = file_of("x/y", b"1")
    for bad in (File("z", 1, good.digest, data=b"2"), File("z", 2, good.digest, data=b"1"), file_of("../z", b"1")):
        with pytest.raises(InvalidInput):
            store.write([good, bad], "")
        assert names(tmp_path) == there

    def full(path, data):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(keeping, "write_atomic", full)
    with pytest.raises(MeshError, match="No space left"):
        store.write([good], "")
    assert names(tmp_path) == there
    assert AppStore(tmp_path).folder == store.folder


def test_pruning_keeps_current_previous_and_active_apps(tmp_path):
    store = AppStore(tmp_path)
    (tmp_path / "notes.txt").write_text("not ours")
    folders = []
    for number in range(4):
        take(store, a=str(number))
        folders.append(store.folder)
    store.prune(in_use=[folders[0]])
    assert [folder.exists() for folder in folders] == [True, False, True, True]
    store.prune()
    assert [folder.exists() for folder in folders] == [False, False, True, True]
    assert len(names(tmp_path)) == 2 * 2 + 2


def test_files_of_the_user_are_never_deleted_or_overwritten(tmp_path):
    own = [
        "202611-experiment/notes",
        "261203-results.json",
        "999999-0123456789ab/x",
        "999999-0123456789ab.json",
        "lock",
    ]
    for name in own:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("[]")
    store = AppStore(tmp_path)
    store.lock()
    for content in "1123":
        take(store, a=content)
    store.prune()
    store.release()
    assert {(tmp_path / name).read_text() for name in own} == {"[]"}
    assert len(list(tmp_path.glob("*/a"))) == 2
    (tmp_path / "state.json").write_text('{"instructions": "mine"}')
    with pytest.raises(ConfigError, match="not written by a node"):
        AppStore(tmp_path)


def test_identical_stored_rollback_target_is_ignored(tmp_path):
    store = AppStore(tmp_path)
    take(store, a="1")
    first = store.state.current
    take(store, a="1")
    second = store.state.current
    (tmp_path / "state.json").write_bytes(msgspec.json.encode(AppStoreState(second, first)))  # as older nodes did
    assert AppStore(tmp_path).state == AppStoreState(second)


def test_store_is_exclusive_and_cleans_up_after_a_crash(tmp_path):
    first, second = AppStore(tmp_path), AppStore(tmp_path)
    first.lock()
    with pytest.raises(ConfigError, match="another node stores its apps there"):
        second.lock()
    take(first, a="1")
    first.write([file_of("a", b"2")], "")  # and there it died
    first.release()
    again = AppStore(tmp_path)
    again.lock()
    assert [path.name for path in tmp_path.glob("0*") if path.is_dir()] == [again.folder.name]
    again.release()


def test_own_directory_becomes_private_after_a_kubernetes_mount(tmp_path):
    take(first := AppStore(tmp_path), a="1")
    for path in (tmp_path, *tmp_path.rglob("*")):  # as the kubelet applies `fsGroup`
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))
    assert AppStore(tmp_path).state == first.state
    assert tmp_path.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(("mode", "is_ours"), [(0o770, False), (0o1777, True)])
def test_shared_directory_is_rejected_and_left_unchanged(tmp_path, monkeypatch, mode, is_ours):
    tmp_path.chmod(mode)
    monkeypatch.setattr("os.getuid", lambda: tmp_path.stat().st_uid + (not is_ours))
    with pytest.raises(ConfigError, match="writable by other users"):
        AppStore(tmp_path)
    assert tmp_path.stat().st_mode & 0o1777 == mode


def test_corrupt_state_or_missing_folder_is_reported(tmp_path):
    store = AppStore(tmp_path)
    take(store, a="1")
    store.folder.rename(tmp_path / "elsewhere")
    with pytest.raises(ConfigError, match="is gone"):
        AppStore(tmp_path)
    (tmp_path / "state.json").write_text("{")
    with pytest.raises(ConfigError, match="can't be read"):
        AppStore(tmp_path)
