"""The plugin that admits further tests only while the CPU has room."""

import subprocess
import sys
import threading
from contextlib import contextmanager

from tests.support import spare_cpu
from tests.support.waiting import wait_until

HOLD_A_SEAT = """
import contextlib, pathlib, sys
from tests.support.spare_cpu import take_seat
with contextlib.ExitStack() as stack:
    print(take_seat(pathlib.Path(sys.argv[1]), stack), flush=True)
    sys.stdin.read()
"""


@contextmanager
def another_worker(folder):
    command = [sys.executable, "-c", HOLD_A_SEAT, folder]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker:
        assert worker.stdout.readline() == "True\n"
        yield


def test_a_test_waits_for_a_seat_or_for_room_on_the_cpu(tmp_path, monkeypatch):
    load = [100]
    samples = []
    started = threading.Event()

    def cpu_percent(_seconds):
        samples.append(load[0])
        return samples[-1]

    def start_test():
        with spare_cpu.admitted(tmp_path):
            started.set()

    monkeypatch.setattr(spare_cpu, "ALWAYS_RUNNING", 1)
    monkeypatch.setattr(spare_cpu.psutil, "cpu_percent", cpu_percent)
    start_test()
    assert samples == [], "a free seat needs no room"

    started.clear()
    with another_worker(tmp_path):
        waiting = threading.Thread(target=start_test, daemon=True)
        waiting.start()
        wait_until(lambda: len(samples) > 2, "several samples")
        assert not started.is_set()
        load[0] = 10
        wait_until(started.is_set, "the start")
