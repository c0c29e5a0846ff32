"""Raising the open-file limit and warning near it, each tested in a subprocess."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import asyncio, os, resource
from meshnode.core.host import file_descriptors as descriptors
descriptors.LOOK_S = 0.01
resource.setrlimit(resource.RLIMIT_NOFILE, (64, {hard}))
kept = [os.dup(1) for _ in range(52)]
print(descriptors.describe()["status"])
looks, describe = [], descriptors.describe
descriptors.describe = lambda: looks.append(1) or describe()
async def main():
    descriptors.raise_limit()
    watching = asyncio.ensure_future(descriptors.watch())
    while len(looks) < 10: await asyncio.sleep(0.01)
    print(describe()["status"], resource.getrlimit(resource.RLIMIT_NOFILE))
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, {hard}))
    while {hard} > 64 and resource.getrlimit(resource.RLIMIT_NOFILE)[0] == 64: await asyncio.sleep(0.01)
asyncio.run(main())
"""


def run_with_limit(hard: int) -> list[str]:
    done = subprocess.run([sys.executable, "-c", PROGRAM.format(hard=hard)], capture_output=True, text=True, check=True)
    return (done.stdout + done.stderr).splitlines()


def test_a_soft_limit_is_raised_at_the_start_and_when_it_was_lowered() -> None:
    assert run_with_limit(hard=200) == ["degraded", "ok (200, 200)"]


def test_nearing_the_hard_limit_warns_once() -> None:
    first, last, *log = run_with_limit(hard=64)
    assert (first, last) == ("degraded", "degraded (64, 64)")
    assert len(log) == 1
    assert "nearly all file descriptors are open" in log[0]
