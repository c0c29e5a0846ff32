"""The local cluster's record outlasts a login, and the data of running nodes outlasts a lost record."""

import os
import shutil
import stat

import pytest

from meshnode.cli.cluster import processes
from meshnode.cli.cluster.record import locked_record
from meshnode.core.host import runtime_directory
from meshnode.core.host.node_registry import cluster_file, cluster_node_names, process_record, registered, running
from meshnode.errors import DirectoryInUse
from meshnode.state.wal import DirectoryLock


@pytest.fixture
def login(tmp_path, monkeypatch):
    """The runtime directory of a login. The environment is that of cron, which does not name it."""
    for name in ("MESHNODE_RUNTIME_DIR", "XDG_RUNTIME_DIR", "XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(runtime_directory, "LOGIN_DIRECTORIES", tmp_path / "logins")
    directory = tmp_path / "logins" / str(os.getuid())
    directory.mkdir(parents=True)
    return directory


def record_cluster(*, is_running=False, **variables):
    """Record a cluster of one node with these variables set, and return its data directory."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, str(value))
        with locked_record() as record:
            log, ready_file = record.files_of("node-1")
            node = {"name": "node-1", "ready": None, "log": str(log), "ready_file": str(ready_file)}
            record.nodes["node-1"] = node | process_record(os.getpid()) | ({} if is_running else {"started": "0"})
            (record.directory / "node-1").mkdir(parents=True)
            for name in ("lock", "mesh_id"):
                (record.directory / "node-1" / name).touch()
            return record.directory / "node-1"


def test_the_record_is_private_and_found_without_the_logins_variables(login, tmp_path):
    data_dir = record_cluster(XDG_RUNTIME_DIR=login, XDG_CACHE_HOME=tmp_path / "scratch")
    shutil.rmtree(login)
    assert cluster_node_names() == ["node-1"]
    assert [stat.S_IMODE(path.stat().st_mode) for path in (cluster_file(), cluster_file().parent)] == [0o600, 0o700]
    processes.down(delete=True)
    assert not data_dir.exists()


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("place", ["login", "cache"])
def test_an_earlier_releases_record_moves_once_its_nodes_have_stopped(login, tmp_path, place, is_running):
    former = login / "meshnode" if place == "login" else tmp_path / ".cache/meshnode/run"
    data_dir = record_cluster(is_running=is_running, MESHNODE_RUNTIME_DIR=former)
    with locked_record() as record:
        record.move_if_stopped()
        assert record.directory == data_dir.parent
    assert cluster_node_names() == ["node-1"]
    assert (former / "cluster.json").exists() == is_running


def test_an_earlier_releases_node_is_found(login):
    path = login / "meshnode/nodes/a.json"
    path.parent.mkdir(parents=True)
    with registered({"name": "a", "pid": os.getpid(), "http": "127.0.0.1:1"}, "token", path=path):
        assert [node.name for node in running()] == ["a"]


@pytest.mark.parametrize("is_record_lost", [False, True])
def test_down_keeps_the_data_of_a_running_node(login, is_record_lost):
    data_dir = record_cluster(MESHNODE_RUNTIME_DIR=login / "meshnode")
    if is_record_lost:
        shutil.rmtree(login)
    lock = DirectoryLock(data_dir)
    with pytest.raises(DirectoryInUse, match=rf"node-1 \(process {os.getpid()} "):
        processes.down(delete=True)
    assert data_dir.exists()
    lock.release()
    processes.down(delete=True)
    assert not data_dir.exists()


def test_the_logins_directory_serves_if_the_home_is_not_writable(login, tmp_path):
    (tmp_path / ".local").touch()
    with locked_record() as record:
        record.nodes["node-1"] = {"name": "node-1"}
    assert cluster_file() == login / "meshnode/cluster.json"


def test_a_killed_node_may_release_its_lock_late(login, monkeypatch):
    data_dir = record_cluster()
    holders = ["process 7 on host-a"]
    monkeypatch.setattr("meshnode.cli.cluster.record.lock_holder", lambda _: holders.pop() if holders else None)
    processes.down(delete=True)
    assert not data_dir.exists()
