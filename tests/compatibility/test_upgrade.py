"""Rolling upgrade from the first release to the current code, with clients of every release running."""

import asyncio
import json
import os
import subprocess
import sys

import pytest

from meshnode import Config, Node
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from tests.compatibility.releases import HERE, RELEASES, ROOT, code_of
from tests.e2e.conftest import get
from tests.meshnode.cluster.security.parts import certify, new_authority
from tests.waiting import have_voters, wait_until

NODES = 3  # at first all of the first release
# Today's code runs beside each release, and takes over a data directory from each.
STEPS = ((0, "e4b05fb"), (1, "today"), (2, "d75d012"), (0, "093d67c"), (2, "today"), (0, "today"))
ROUNDS = 15  # increments required after each step


class Mesh:
    """Processes of all releases, and of today's code, in one folder."""

    def __init__(self, folder):
        self.folder = folder
        self.code = {"today": ROOT, **{release: code_of(release) for release in RELEASES}}
        self.processes = {}

    def run(self, code, *command, **options):
        environment = {
            **os.environ,
            "PYTHONPATH": f"{self.code[code]}:{HERE}",
            "MESHNODE_RUNTIME_DIR": str(self.folder / "run"),
            "MESHNODE_GOSSIP_PROFILE": "local",
        }
        return subprocess.Popen([sys.executable, *command], env=environment, cwd=self.folder, **options)

    def start(self, code, name, *seeds, options=()):
        """Start a node with a release's code and its existing data directory."""
        ready = self.folder / f"{name}.ready"
        ready.unlink(missing_ok=True)
        command = ["-m", "meshnode", "start", "--name", name, "--port", "0", "--data-dir", name, "--app", "app:app"]
        command += ["--ready-file", str(ready), *(part for seed in seeds for part in ("--seed", seed))]
        command += options
        with (self.folder / f"{name}.log").open("ab") as log:
            process = self.processes[name] = self.run(code, *command, stdout=log, stderr=log)
        wait_until(lambda: ready.exists() or process.poll() is not None, f"{name} to serve")
        assert process.poll() is None, (self.folder / f"{name}.log").read_text()
        return json.loads(ready.read_text())

    def stop(self, name):
        self.processes[name].terminate()
        assert self.processes[name].wait(60) == 0, (self.folder / f"{name}.log").read_text()

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.wait()
            for pipe in (process.stdin, process.stdout):
                if pipe is not None:
                    pipe.close()


class Driver:
    """A client process that runs drive.py with a release's code."""

    def __init__(self, mesh, release, seeds):
        command = (str(HERE / "drive.py"), f"driver-{release}", *seeds)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._process = mesh.processes[release] = mesh.run(release, *command, **pipes)

    def wait_for_progress(self):
        """Wait for ROUNDS more increments and one evaluation."""
        expected = {"counted": ROUNDS, "evaluated": 1}
        while any(left > 0 for left in expected.values()):
            line = self._process.stdout.readline().strip()
            assert line in expected, f"the program ended: {line!r}, {self._process.wait(10)}"
            expected[line] -= 1

    def end(self):
        """Stop the client and assert that nothing was lost, repeated or rejected."""
        self._process.stdin.close()
        report = json.loads(self._process.stdout.read().strip().splitlines()[-1])
        assert self._process.wait(60) == 0
        assert report["seen"] == list(range(report["seen"][0], report["count"] + 1))
        assert report["seen"][0] <= 1
        assert report["failed"] == 0
        assert set(report["scores"]) == {100.0}


def test_nothing_is_lost_repeated_or_refused_while_nodes_are_upgraded(tmp_path):
    mesh = Mesh(tmp_path)
    try:
        ready = [mesh.start(RELEASES[0], "node-0")]
        ready += [mesh.start(RELEASES[0], f"node-{number}", ready[0]["gossip"]) for number in range(1, NODES)]

        def wait_for_voters():
            wait_until(lambda: have_voters((get(one["http"], "/status") for one in ready), NODES), "all to vote")

        def states():
            members = {one["name"]: one["state"] for one in get(ready[0]["http"], "/members")}
            return [members[f"node-{number}"] for number in range(NODES)]

        wait_for_voters()
        drivers = [Driver(mesh, release, [one["gossip"] for one in ready]) for release in RELEASES]
        for driver in drivers:
            driver.wait_for_progress()
        for number, release in STEPS:
            mesh.stop(f"node-{number}")
            others = [one["gossip"] for one in ready if one is not ready[number]]
            ready[number] = mesh.start(release, f"node-{number}", *others)
            wait_for_voters()  # the drivers' progress may date from before the restart
            for driver in drivers:
                driver.wait_for_progress()
        for driver in drivers:
            driver.end()
        wait_until(lambda: states() == ["alive"] * NODES, "all nodes to be alive")
    finally:
        mesh.close()


@pytest.mark.parametrize("release", RELEASES)
async def test_a_released_node_receives_revocations_on_joining_and_has_them_after_its_upgrade(tmp_path, release):
    ca, key_file, lost = new_authority(), tmp_path / "mesh.key", "0" * 32
    save_keys(key_file, KeyFile((make_key(),), authority=ca.public_key))
    seed, old = (
        Config(port=0, http=False, key_file=key_file, data_dir=certify(tmp_path / name, ca), role=role)
        for name, role in (("seed", "node"), ("old", "client"))
    )
    async with Node(seed) as node:  # the restart empties the gossip queue
        node.revoke(ca.revoke(lost))
    mesh = Mesh(tmp_path)
    try:
        async with Node(seed) as node:
            options = ("--mesh-key", "mesh.key", "--role", "client")
            ready = await asyncio.to_thread(mesh.start, release, "old", node.ready["gossip"], options=options)
            assert (await asyncio.to_thread(get, ready["http"], "/security"))["revoked"] == [lost]
            await asyncio.to_thread(mesh.stop, "old")
    finally:
        mesh.close()
    (old.data_dir / "peers.json").unlink(missing_ok=True)  # saves waiting for the stopped seed
    async with Node(old) as node:
        assert node.security()["revoked"] == [lost]
