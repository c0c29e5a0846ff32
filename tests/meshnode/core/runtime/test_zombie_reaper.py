"""The PID 1 reaper, tested as a subreaper, which also inherits orphans."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="no other system has subreapers")

FIRST = """
import ctypes, os, signal, sys, time
ctypes.CDLL(None).prctl(36, 1)  # PR_SET_CHILD_SUBREAPER
from meshnode.core.runtime.zombie_reaper import continue_in_child
first = os.getpid()
continue_in_child()
"""


def run(rest: str) -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, "-c", FIRST + rest], stdout=subprocess.PIPE, text=True)


def test_orphans_are_reaped_and_the_nodes_own_children_left_to_it() -> None:
    orphan = (
        "import subprocess\n"
        "from pathlib import Path\n"
        "shell = subprocess.run('sh -c \"exit 3\" & echo $!', shell=True, stdout=subprocess.PIPE, text=True)\n"
        "while Path('/proc', shell.stdout.strip()).exists(): time.sleep(0.01)\n"
        "print(os.getppid() == first, subprocess.run(['sh', '-c', 'exit 4']).returncode)\n"
        "sys.exit(5)\n"
    )
    with run(orphan) as process:
        assert process.stdout is not None
        assert process.stdout.read() == "True 4\n"
    assert process.returncode == 5


def test_signals_and_the_exit_status_are_forwarded() -> None:
    with run("print('up', flush=True)\ntime.sleep(600)\n") as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "up\n"
        process.send_signal(signal.SIGTERM)
    assert process.returncode == 128 + signal.SIGTERM
