"""Rolling upgrade from the first release to the current code, with clients of every release running."""

import json
import subprocess

import pytest

from tests.compatibility.releases import HERE, RELEASES
from tests.compatibility.test_upgrade import Mesh
from tests.e2e.conftest import get
from tests.support.waiting import have_voters, wait_until

pytestmark = pytest.mark.timeout(600)  # starts many processes in sequence, which is slow under load

NODES = 3  # at first all of the first release
# Today's code runs beside each release, and takes over a data directory from each.
STEPS = ((0, "e4b05fb"), (1, "today"), (2, "d75d012"), (0, "093d67c"), (2, "today"), (0, "today"))
ROUNDS = 15  # increments required after each step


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
