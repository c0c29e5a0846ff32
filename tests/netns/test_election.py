"""The documented election never has two holders through a kill, a pause, a partition and a rolling restart."""

import json
import signal
import time
from contextlib import ExitStack
from itertools import pairwise

import pytest

from tests.netns.conftest import ADDRESS, NAMES, PORT, in_lab
from tests.support.waiting import PROCESSES_S, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.xdist_group("netns")]


class Candidates:
    def __init__(self, lab, stack):
        self.lab, self.stack = lab, stack
        self.processes, self.outputs = {}, []

    def start(self, host, *seeds):
        output = self.lab.folder / f"{host}-{len(self.outputs)}.out"
        self.outputs.append((host, output))
        arguments = (host, str(self.lab.folder / host), *(f"{ADDRESS[seed]}:{PORT}" for seed in seeds))
        process = self.processes[host] = self.lab.python(
            host, "-m", "tests.netns.candidate", *arguments, output=output, errors=output.with_suffix(".log")
        )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)

    def restart(self, host):
        self.start(host, *(other for other in NAMES if other != host))
        self.wait_settled()

    def records(self, kind):
        """Return (host, *fields) of each complete line of one kind."""
        for host, output in dict(self.outputs).items():
            assert self.processes[host].poll() in (None, 0, -signal.SIGKILL), output.with_suffix(".log").read_text()
        lines = ((host, line) for host, output in self.outputs for line in output.read_text().split("\n")[:-1])
        return [(host, *fields) for host, line in lines for found, *fields in [json.loads(line)] if found == kind]

    def wait_settled(self):
        since = time.monotonic()
        wait_until(lambda: len({host for host, at in self.records("voters") if at > since}) == 3, "three voters")

    def wait_holder(self, *, besides=None):
        """Return a host that holds the name from now on, and has written in that term."""
        since = time.monotonic()

        def holder():
            writers = {key for _, key, _ in self.records("wrote")}
            found = (host for host, key, at in self.records("alive") if at > since and key in writers)
            return next((host for host in found if host != besides), None)

        return wait_until(holder, "a holder")

    def spans(self, kind):
        """Return each term's lowest and highest time or version, in order."""
        terms = {}
        for _, key, value in self.records(kind):
            terms.setdefault(key, []).append(value)
        return sorted((min(values), max(values)) for values in terms.values())


def test_the_documented_election_never_has_two_holders(tmp_path):
    with in_lab(tmp_path, "lan") as lab, ExitStack() as stack:
        candidates = Candidates(lab, stack)
        candidates.start("a")
        candidates.wait_holder()
        for host in "bc":
            candidates.start(host, "a")
        candidates.wait_settled()

        killed = candidates.wait_holder()
        candidates.processes[killed].kill()
        candidates.wait_holder(besides=killed)
        candidates.restart(killed)

        paused = candidates.wait_holder()
        candidates.processes[paused].send_signal(signal.SIGSTOP)
        candidates.wait_holder(besides=paused)
        candidates.processes[paused].send_signal(signal.SIGCONT)
        candidates.wait_settled()

        cut_off = candidates.wait_holder()
        lab.cut_both_ways(cut_off, *(host for host in NAMES if host != cut_off))
        candidates.wait_holder(besides=cut_off)
        lab.heal()
        candidates.wait_settled()

        for host in NAMES:
            candidates.processes[host].stdin.close()
            assert candidates.processes[host].wait(PROCESSES_S) == 0
            candidates.restart(host)
        candidates.wait_holder()

        for kind in ("alive", "wrote"):
            spans = candidates.spans(kind)
            assert len(spans) >= 5
            assert [(one, other) for one, other in pairwise(spans) if one[1] >= other[0]] == [], kind
