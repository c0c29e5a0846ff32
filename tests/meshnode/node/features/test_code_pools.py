"""The lifetime of the worker pools beside a node's app."""

import asyncio

import pytest

from meshnode.errors import AppError, Overloaded
from meshnode.node.features import code_pools
from meshnode.node.features.code_pools import CodePools
from meshnode.programs.app import App
from meshnode.workers.pool import ThreadPool
from meshnode.workers.started import Workers
from tests.support.waiting import until


@pytest.fixture
async def pools(monkeypatch):
    monkeypatch.setattr(code_pools, "_SWEEP_S", 0.01)
    yield (made := CodePools())
    await made.close()


async def start(stack):
    return Workers(await stack.enter_async_context(ThreadPool(App())), None)


async def test_only_an_idle_pool_makes_room(pools, monkeypatch):
    monkeypatch.setattr(code_pools, "MAX_POOLS", 1)
    monkeypatch.setattr(code_pools, "YIELD_AFTER_S", 0)
    async with pools.use("a", start) as first, pools.use("a", start) as again:
        assert again is first
        with pytest.raises(Overloaded):
            await pools.use("b", start).__aenter__()
    async with pools.use("b", start) as second:
        assert pools.workers == [second]
    monkeypatch.setattr(code_pools, "IDLE_S", 0)
    await until(lambda: not pools.workers)


async def test_a_held_pool_neither_stops_nor_takes_room(pools, monkeypatch):
    monkeypatch.setattr(code_pools, "MAX_POOLS", 1)
    monkeypatch.setattr(code_pools, "IDLE_S", 0)
    async with pools.hold("a", start) as held:
        async with pools.use("b", start):
            pass
        await until(lambda: pools.workers == [held])
    await until(lambda: not pools.workers)


async def test_slow_start_continues_after_its_task_is_refused_and_its_failure_is_shared(pools):
    gate, starts = asyncio.Event(), []

    async def install(stack):
        starts.append(stack)
        await gate.wait()
        raise AppError("no such package")

    async def use():
        async with pools.use("a", install, wait_s=0.01):
            pass

    with pytest.raises(Overloaded):
        await use()
    gate.set()
    await until(lambda: not pools.is_starting)
    with pytest.raises(AppError, match="no such package"):
        await use()
    assert len(starts) == 1
