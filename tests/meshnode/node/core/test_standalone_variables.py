"""Shared variables without a node, as scripts and tests of programs use them."""

from __future__ import annotations

import subprocess
import sys
import threading

import pytest

import meshnode

app = meshnode.App()
warmth = app.variable("warmth", float, 0.7, ge=0.0, le=2.0)
strategy = app.variable("strategy", "module", "short", choices={"short": lambda: 1, "long": lambda: 100})


def test_within_the_block_declared_variables_give_the_shared_values() -> None:
    with meshnode.variables_at("memory:", app=app) as variables:
        assert (warmth.get(), strategy.build()) == (0.7, 1)
        variables.set("warmth", 0.2)
        variables.set("strategy", "long")
        assert (warmth.get(), strategy.build()) == (0.2, 100)
        with pytest.raises(meshnode.InvalidInput, match=r"^warmth: .*rule: le"):
            variables.set("warmth", 5.0)
    assert (warmth.get(), strategy.build()) == (0.7, 1)
    with pytest.raises(meshnode.Closed, match="variables_at again"):
        variables.get("warmth")


async def test_async_context_manager_works() -> None:
    async with meshnode.variables_at(app=app) as variables:
        await variables.set("warmth", 0.2)
        assert warmth.get() == 0.2
    assert warmth.get() == 0.7


def test_memory_backends_are_shared_only_by_name() -> None:
    with meshnode.variables_at("memory:here") as one, meshnode.variables_at("memory:here") as same:
        one.register("n", int, 3)
        assert same.get("n", consistency="linearizable") == 3
        with meshnode.variables_at("memory:") as other:
            assert other.get("n", None, consistency="linearizable") is None
    with meshnode.variables_at("memory:here") as later:
        assert later.get("n", "gone") == "gone"


def test_no_thread_leaks() -> None:
    before = set(threading.enumerate())  # some are left by earlier tests, and may end at any time
    with meshnode.variables_at():
        assert len(set(threading.enumerate()) - before) == 1
    assert set(threading.enumerate()) <= before
    with pytest.raises(meshnode.ConfigError), meshnode.variables_at("nowhere:"):
        pass
    assert set(threading.enumerate()) <= before


SCRIPT = """
import threading, meshnode
from meshnode.state.backends.memory import MemoryLog

called = threading.Event()

def broken(self, *_):
    password = "hush" + "hush"  # as redis-py has it in its frames
    called.set()
    raise RuntimeError("a defect")

MemoryLog.wait = broken
with meshnode.variables_at("memory:") as variables:
    variables.register("n", int, 0)
    called.wait()
"""


@pytest.mark.slow
def test_a_traceback_in_a_script_shows_no_password() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=120, check=True)
    assert "a defect" in done.stderr + done.stdout
    assert "hushhush" not in done.stderr + done.stdout
