"""A failed write loses only its own line."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from meshnode.core.host.safe_stdout import SafeTextStream

ROOT = Path(__file__).parents[4]


def test_printing_survives_surrogates_close_and_a_broken_pipe() -> None:
    reading, writing = os.pipe()
    printed = SafeTextStream(writing)
    print("half an emoji: \ud83d", "and more", file=printed)
    printed.close()
    print("still here", file=printed)
    assert os.read(reading, 1000) == b"half an emoji: \\ud83d and more\nstill here\n"
    os.close(reading)
    print("nobody reads this", file=printed, flush=True)
    os.close(writing)
    print("nor this", file=printed, flush=True)


def test_closed_standard_streams_are_reopened() -> None:
    code = (
        "import os, sys; [os.close(n) for n in (0, 1, 2)]; sys.stdin = sys.stdout = sys.stderr = None\n"
        "from meshnode.core.host.safe_stdout import open_standard_streams; open_standard_streams(); print('x')\n"
        "names = [os.readlink(f'/proc/self/fd/{n}') for n in (0, 1, 2)]\n"
        "os._exit(names != [os.devnull] * 3)"
    )
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    assert subprocess.run([sys.executable, "-c", code], env=environment, check=False).returncode == 0
