"""Nodes of every release beside the current code. tests/acceptance has the rolling upgrade under load."""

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
from tests.support.waiting import wait_until

STOP_TIMEOUT_S = 150  # the grace period that the manual advises


class Mesh:
    """Processes of all releases, and of today's code, in one folder."""

    def __init__(self, folder):
        self.folder = folder
        self.code = {"today": ROOT, **{release: code_of(release) for release in RELEASES}}
        self.processes = {}
        self.variables = {}

    def run(self, code, *command, **options):
        environment = {
            **os.environ,
            "PYTHONPATH": f"{self.code[code]}:{HERE}",
            "MESHNODE_RUNTIME_DIR": str(self.folder / "run"),
            # Another test may have left chunks in pytest's store, which lock out the releases before 0.5.0.
            "MESHNODE_RUNS": f"sqlite:///{self.folder}/runs.db",
            "MESHNODE_GOSSIP_PROFILE": "local",
            **self.variables,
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
        assert self.processes[name].wait(STOP_TIMEOUT_S) == 0, (self.folder / f"{name}.log").read_text()

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.wait()
            for pipe in (process.stdin, process.stdout):
                if pipe is not None:
                    pipe.close()


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.sweep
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
