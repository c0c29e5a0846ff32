"""Today's code takes over a release's local cluster.

Its files name the host, processes and absolute paths, so the release writes them during the test.
"""

import json
import shutil
import signal

import pytest

from meshnode.testing.processes import is_alive, send_signal
from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import RELEASES
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("f899c65") :])
def test_a_killed_cluster_returns_with_its_setup_and_state(release, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    mesh = Mesh(tmp_path)
    record_file = tmp_path / "run" / "cluster.json"

    def command(code, line):
        assert mesh.run(code, "-m", "meshnode", *line.split()).wait(150) == 0

    def kill_cluster():
        record = json.loads(record_file.read_text())
        processes = list(filter(None, [*record["nodes"], record["stand_in"]]))
        for process in processes:
            send_signal(process, signal.SIGKILL)
        wait_until(lambda: not any(map(is_alive, processes)), "the cluster to die")
        return record

    try:
        command(release, "cluster up -n 1 --accept-apps --stand-in --app app:app --workers 2")
        command(release, "vars register stored int 1")
        before = kill_cluster()

        command("today", "cluster up -n 1")
        command("today", "vars cas stored 1 2")
        after = kill_cluster()
        for name in ("accept_apps", "providers", "stand_in_port", "key_file"):
            assert after["setup"][name] == before["setup"][name]
        for name in ("data_dir", "app", "folder", "workers"):
            assert after["nodes"][0][name] == before["nodes"][0][name]

        record_file.unlink()  # as a reboot does
        command("today", "cluster up -n 1")
        command("today", "vars cas stored 2 3")
    finally:
        command("today", "cluster down")


def test_a_cluster_in_the_logins_runtime_directory_is_found_and_survives_a_logout(tmp_path):
    login = tmp_path / "login"
    login.mkdir()
    mesh = Mesh(tmp_path)
    mesh.variables = {"MESHNODE_RUNTIME_DIR": "", "XDG_RUNTIME_DIR": str(login)}
    mesh.variables |= {"XDG_CACHE_HOME": str(tmp_path / "cache"), "XDG_STATE_HOME": str(tmp_path / "state")}

    def succeeds(code, line):
        return mesh.run(code, "-m", "meshnode", *line.split()).wait(150) == 0

    assert succeeds("f899c65", "cluster up -n 1")
    (node,) = json.loads((login / "meshnode" / "cluster.json").read_text())["nodes"]
    try:
        assert succeeds("today", "vars register stored int 1")
        shutil.rmtree(login)
        assert not succeeds("today", "cluster down")
        send_signal(node, signal.SIGTERM)
        wait_until(lambda: not is_alive(node), "the node to stop")
        assert succeeds("today", "cluster up -n 1")
        assert succeeds("today", "vars cas stored 1 2")
    finally:
        send_signal(node, signal.SIGKILL)
        assert succeeds("today", "cluster down")
