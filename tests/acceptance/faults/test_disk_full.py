"""A full disk gives a clear error and loses no data, in both a three-node and a single-node mesh."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.e2e.conftest import PATIENCE_S, Cluster, RunningNode
from tests.support.node_tokens import authorization
from tests.support.waiting import wait_until

LARGE = "x" * 30_000


@pytest.fixture
def small_disk(cluster: Cluster) -> Iterator[Path]:
    """A dedicated 24 MiB file system."""
    folder = cluster.folder / "small"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=24m", "small", str(folder)]
    try:
        done = subprocess.run(mount, capture_output=True, text=True, timeout=30)
    except FileNotFoundError as error:
        done = subprocess.CompletedProcess(mount, 1, "", str(error))
    if done.returncode:
        if os.environ.get("CI") == "true":
            pytest.fail(f"no file system could be mounted, which CI must allow: {done.stderr}")
        pytest.skip(f"no file system could be mounted: {done.stderr}")
    try:
        yield folder
    finally:
        cluster.close()
        subprocess.run(["umount", str(folder)], check=True, timeout=30)


def start(cluster: Cluster, name: str, folder: Path, *seeds: str) -> RunningNode:
    (cluster.folder / f"{name}.ready").unlink(missing_ok=True)  # left by a previous run
    return cluster.start(name, *seeds, app=None, arguments=("--workers", "0", "--data-dir", str(folder)))


def bearer_of(cluster: Cluster, node: RunningNode) -> dict[str, str]:
    (path,) = (cluster.folder / "run").rglob(f"{node.ready['node_id']}.json")
    return {"Authorization": f"Bearer {json.loads(path.read_text())['token']}"}


def fill(path: Path) -> None:
    """Write until no space is left."""
    refused = None
    with path.open("wb", buffering=0) as file:
        while refused is None:
            try:
                file.write(b"\0" * 4096)
            except OSError as error:
                refused = error.errno
    assert refused == errno.ENOSPC


def test_full_disk_stops_the_node_with_a_clear_error_and_loses_no_acknowledged_write(
    cluster: Cluster, small_disk: Path
) -> None:
    first = start(cluster, "node-1", cluster.folder / "one")
    start(cluster, "node-2", cluster.folder / "two", first.seed)
    third = start(cluster, "node-3", small_disk / "data", first.seed)
    with httpx.Client(
        base_url=f"http://{first.http}", headers=bearer_of(cluster, first), timeout=PATIENCE_S, verify=False
    ) as http:

        def voters() -> set[str]:
            return set(http.get("/status").json()["voters"])

        def write(number: int) -> bool:
            body = {"op": "set", "value": f"{number} {LARGE}", "timeout_s": PATIENCE_S}
            return http.post("/variables/text", json=body).status_code == 200

        wait_until(lambda: third.ready["node_id"] in voters() and len(voters()) == 3, "three voters")
        register = {"op": "register", "kind": "str", "value": "0"}
        assert http.post("/variables/text", json=register).status_code == 200

        fill(small_disk / "ballast")
        last = 0

        def ended() -> bool:
            nonlocal last
            last += 1
            assert write(last), f"write {last} was not acknowledged although two of three disks are healthy"
            return third.process.poll() is not None

        wait_until(ended, "the node without space to end")
        assert third.process.poll() == 1
        assert "no space left to write" in third.log.read_text()
        assert str(small_disk) in third.log.read_text()

        (small_disk / "ballast").unlink()
        third = start(cluster, "node-3", small_disk / "data", first.seed)
        seen = httpx.Client(base_url=f"http://{third.http}", headers=authorization(third.http), timeout=PATIENCE_S)
        with seen:

            def caught_up() -> bool:
                value = seen.get("/variables/text", params={"consistency": "stale"}).json().get("value", "")
                return str(value).startswith(f"{last} ")

            wait_until(caught_up, "the restarted node to catch up")
        wait_until(lambda: third.ready["node_id"] in voters(), "it to vote again")


def test_write_to_a_single_node_reports_the_full_disk(cluster: Cluster, small_disk: Path) -> None:
    node = start(cluster, "alone", small_disk / "data")
    headers = bearer_of(cluster, node)
    with httpx.Client(base_url=f"http://{node.http}", headers=headers, timeout=PATIENCE_S) as http:
        http.post("/variables/text", json={"op": "register", "kind": "str", "value": ""}).raise_for_status()
        fill(small_disk / "ballast")
        number = 0
        while (response := http.post("/variables/text", json={"op": "set", "value": f"{number} {LARGE}"})).is_success:
            number += 1
    error = response.json()["error"]
    assert (error["code"], "no space left to write" in error["message"]) == ("storage_full", True)
    assert node.process.wait(PATIENCE_S) == 1
    records = [json.loads(line) for line in node.log.read_text().splitlines() if line.startswith("{")]
    (record,) = [each for each in records if each["event"] == "the log failed"]
    assert (record["category"], record["helps"]) == ("disk", "a person")


def test_the_node_of_up_starts_again_once_its_disk_has_room(small_disk: Path, tmp_path: Path) -> None:
    def succeeds(*words: str) -> bool:
        command, variables = [sys.executable, "-m", "meshnode", *words], {"HOME": str(small_disk)}
        return not subprocess.run(command, env=variables, cwd=tmp_path, timeout=PATIENCE_S).returncode

    assert succeeds("up", "--workers", "0")
    try:
        assert succeeds("vars", "register", "text", "str", "first")
        fill(small_disk / "filler")
        wait_until(lambda: not succeeds("vars", "set", "text", os.urandom(15_000).hex()), "a write to fail")
        (small_disk / "filler").unlink()
        wait_until(lambda: succeeds("vars", "set", "text", "again"), "the node to return")
    finally:
        assert succeeds("down")
