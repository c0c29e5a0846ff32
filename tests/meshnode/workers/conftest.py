from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from meshnode.core.serialization import pack, unpack
from meshnode.errors import MeshTimeout
from meshnode.programs.app import load_app
from meshnode.programs.tasks.result import TaskReply
from meshnode.workers.pool import Limits, ThreadPool, WorkerPool
from meshnode.workers.protocol import Task
from tests.meshnode.workers.crowd import app

# A busy machine can stall a worker indefinitely, which must not fail tests unrelated to liveness.
LIMITS = Limits(queue=100, liveness_s=60.0, start_timeout_s=60)


def task(program: str, *, timeout_s: float = 30.0, **inputs: Any) -> Task:
    return Task(program=program, inputs=pack(inputs), timeout_s=timeout_s)


def answer(result: TaskReply) -> Any:
    assert result.error is None, result.error
    return unpack(result.prediction)["answer"]


async def out_of_time(pool: WorkerPool, late: Task, has_started: Callable[[], Any], match: str | None = None) -> None:
    """Make a started run time out. On a busy machine it may time out before starting."""
    async with asyncio.timeout(60):
        while not has_started():
            with pytest.raises(MeshTimeout, match=match):
                await pool.run(late)


@pytest.fixture(params=["processes", "threads"])
async def pool(request: pytest.FixtureRequest) -> AsyncIterator[WorkerPool]:
    """A pool of either kind, with four slots."""
    make = WorkerPool if request.param == "processes" else ThreadPool
    async with make(app, threads=4, limits=LIMITS) as pool:
        yield pool


@pytest.fixture
async def processes() -> AsyncIterator[WorkerPool]:
    """Two worker processes with two slots each."""
    async with WorkerPool(app, workers=2, threads=2, limits=LIMITS) as pool:
        yield pool


@pytest.fixture
async def one_worker(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[WorkerPool]:
    """A pool with one eight-slot worker for the test module's `APP`, with a short grace period."""
    path = tmp_path / "written.py"
    path.write_text(request.module.APP)
    monkeypatch.setattr(sys, "modules", dict(sys.modules))
    monkeypatch.setattr("meshnode.workers.pool.OVERDUE_S", 0.3)
    async with WorkerPool(load_app(f"{path}:app"), limits=LIMITS) as pool:
        yield pool
