"""Redis failures: crashes, flushes, memory limits, authentication, replicas and key collisions."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import meshnode
from meshnode.node.core.standalone_variables import open_backend
from meshnode.state.backends import log_backed_state as states
from meshnode.state.backends.log_backed_state import LogState
from meshnode.state.variables import Variables
from tests.meshnode.state.backends.opening import open_until_it_fails_with
from tests.simulation.raft.checker import Operation, is_linearizable
from tests.support.redis_server import RedisServer
from tests.support.relay import TcpRelay
from tests.support.waiting import until

Open = Callable[..., Awaitable[Variables]]


@pytest.fixture
async def connect(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Open]:
    monkeypatch.setattr(states, "BACKOFF_MAX_S", 0.1)
    opened: list[LogState] = []

    async def open_one(url: str, name: str = "anna") -> Variables:
        state = open_backend(url)
        opened.append(state)
        await state.synced()
        return Variables(state, {}, name)

    yield open_one
    for state in opened:
        await state.close()


async def set_until_decided(variables, value):
    """Write "n" to a server that cannot accept it. A timeout that expires during an attempt decides nothing."""
    for timeout_s in (0.2, 0.5, 1, 2, 4):
        with contextlib.suppress(meshnode.OutcomeUnknown):
            return await variables.set("n", value, timeout_s=timeout_s)
    raise AssertionError("the outcome stayed unknown")


@pytest.mark.slow
async def test_no_write_and_no_change_is_lost_when_redis_is_killed(own_redis: RedisServer, connect: Open) -> None:
    writer, reader = await connect(own_redis.url, "writer"), await connect(own_redis.url, "reader")
    await writer.register("n", int, 0)
    await reader.get("n", consistency="linearizable")
    watch, written = reader.watch("n"), 0

    async def write() -> None:
        nonlocal written
        while written < 400:
            await writer.set("n", written + 1, timeout_s=60)
            written += 1

    writing = asyncio.ensure_future(write())
    for count in (50, 150, 250):
        await until(lambda count=count: written >= count, f"{count} writes")  # type: ignore[misc]
        await asyncio.to_thread(own_redis.kill)
        await asyncio.to_thread(own_redis.start)
    await writing
    assert await reader.get("n", consistency="linearizable") == 400
    changes = watch.take()
    assert [change.value for change in changes] == list(range(1, 401))
    assert {change.missed for change in changes} == {None}


async def test_histories_are_linearizable_while_redis_is_killed_and_links_break(
    own_redis: RedisServer, connect: Open
) -> None:
    seed = random.randrange(1 << 32)
    async with TcpRelay(f"127.0.0.1:{own_redis.port}") as relay:
        away = f"redis://{relay.address.removeprefix('tcp://')}/0"
        clients = [await connect(url, str(number)) for number, url in enumerate((own_redis.url, away, away))]
        await clients[0].register("x", int, 0)
        for client in clients:
            await client.get("x", consistency="linearizable")
        history: list[Operation] = []

        async def operate(number: int, variables: Variables) -> None:
            rng = random.Random(seed + number)
            for count in range(60):
                value = number * 1000 + count + 1
                action: tuple[Any, ...] = rng.choice(
                    [("read",), ("write", value), ("cas", variables.peek("x"), value)],
                )
                done = Operation(time.monotonic(), action, client=str(number))
                try:
                    if action[0] == "write":
                        await variables.set("x", value, timeout_s=0.5)
                    elif action[0] == "cas":
                        done.result = await variables.cas("x", *action[1:], timeout_s=0.5)
                    else:
                        done.result = await variables.get("x", consistency="linearizable")
                    done.returned = time.monotonic()
                except meshnode.NoLeader:
                    continue  # not applied, which the checker verifies
                except meshnode.OutcomeUnknown:
                    pass
                history.append(done)
                await asyncio.sleep(rng.uniform(0, 0.01))

        operating = asyncio.gather(*(operate(number, each) for number, each in enumerate(clients)))
        for count in (30, 80):
            await until(lambda count=count: len(history) > count, f"{count} operations")  # type: ignore[misc]
            relay.cut()
            await asyncio.to_thread(own_redis.kill)
            await asyncio.to_thread(own_redis.start)
            relay.heal()
        await operating
    assert is_linearizable(history, initial=0), f"seed {seed}: {history}"


async def test_flushed_data_is_restored_and_logged(own_redis: RedisServer, connect: Open) -> None:
    import redis.asyncio as client

    variables = await connect(own_redis.url)
    await variables.register("n", int, 0)
    await variables.set("n", 7)
    async with client.Redis.from_url(own_redis.url) as server:
        await server.flushall()
    assert await variables.get("n", consistency="linearizable") == 7
    assert await (await connect(own_redis.url, "late")).get("n") == 7


async def test_a_server_without_persistence_gets_its_variables_back(tmp_path: Path, connect: Open) -> None:
    from tests.support.redis_server import need_redis

    need_redis()
    server = RedisServer(tmp_path, "--appendonly", "no").start()
    try:
        variables = await connect(server.url)
        await variables.register("n", int, 0)
        await variables.set("n", 7)
        await asyncio.to_thread(server.kill)
        await asyncio.to_thread(server.start)
        assert await variables.set("n", 8, timeout_s=60) > 0
        assert [change.value for change in await (await connect(server.url, "late")).history("n")] == [0, 7, 8]
    finally:
        server.stop()


async def test_a_link_that_breaks_loses_nothing(redis_server: RedisServer, connect: Open) -> None:
    prefix = f"?prefix={secrets.token_hex(4)}"
    async with TcpRelay(f"127.0.0.1:{redis_server.port}") as relay:
        away = await connect(f"redis://{relay.address.removeprefix('tcp://')}/0{prefix}", "away")
        near = await connect(f"{redis_server.url}{prefix}", "near")
        await near.register("n", int, 0)
        await away.get("n", consistency="linearizable")
        watch = away.watch("n")
        relay.cut()
        for value in range(1, 50):
            await near.set("n", value)
        with pytest.raises(meshnode.NoLeader, match="it can't be reached; is it running"):
            await set_until_decided(away, -1)
        relay.heal()
        await away.get("n", consistency="linearizable")
        assert [change.value for change in watch.take()] == list(range(1, 50))


async def test_prefixes_are_isolated_and_unix_sockets_work(redis_server: RedisServer, connect: Open) -> None:
    one, other = (f"{redis_server.url}?prefix={secrets.token_hex(4)}" for _ in range(2))
    here, apart = await connect(one), await connect(other)
    await here.register("n", int, 5)
    assert await apart.get("n", None, consistency="linearizable") is None
    by_socket = await connect(f"unix://{redis_server.socket}?{one.partition('?')[2]}")
    assert await by_socket.get("n") == 5


async def test_full_redis_is_reported_and_recovers(own_redis: RedisServer, connect: Open) -> None:
    import redis.asyncio as client

    variables = await connect(own_redis.url)
    await variables.register("text", str, "")
    async with client.Redis.from_url(own_redis.url) as server:
        await server.config_set("maxmemory", "1mb")
        with pytest.raises(meshnode.Overloaded, match=r"is full \(maxmemory\): raise the limit.*nothing was written"):
            await variables.set("text", "x" * 1000)
        assert await variables.get("text", consistency="linearizable") == ""
        await server.config_set("maxmemory", "0")
    await variables.set("text", "y")
    assert await variables.get("text") == "y"


async def test_a_replica_is_refused_until_it_is_the_primary(
    tmp_path: Path, own_redis: RedisServer, connect: Open
) -> None:
    import redis.asyncio as client

    folder = tmp_path / "replica"
    folder.mkdir()
    async with client.Redis.from_url(own_redis.url) as server:
        await server.config_set("repl-diskless-sync-delay", 0)
    replica = RedisServer(folder, "--replicaof", "127.0.0.1", str(own_redis.port)).start()
    message = "it is a replica and read-only; use the primary's address"
    try:
        former = await connect(own_redis.url)
        await former.register("n", int, 0)
        await former.set("n", 7)
        assert isinstance(await open_until_it_fails_with(replica.url, message), meshnode.NoLeader)
        async with client.Redis.from_url(own_redis.url) as old, client.Redis.from_url(replica.url) as new:
            await old.set("written", 1)  # WAIT covers writes up to this connection's last one
            assert await old.wait(1, 30_000) == 1
            await new.execute_command("REPLICAOF", "NO", "ONE")
            await old.execute_command("REPLICAOF", "127.0.0.1", str(replica.port))
        assert await (await connect(replica.url)).cas("n", 7, 8)
        with pytest.raises(meshnode.NoLeader, match=message):
            await set_until_decided(former, 9)
    finally:
        replica.stop()


async def test_wrong_credentials_are_reported_but_not_shown(own_redis: RedisServer, capfd: Any) -> None:
    import redis.asyncio as client

    async with client.Redis.from_url(own_redis.url) as server:
        await server.config_set("requirepass", "right-horse")
    address = f"127.0.0.1:{own_redis.port}/0"
    for credentials, message in ((":wr0ng-h0rse@", "rejected these credentials"), ("", "rejected these credentials")):
        with pytest.raises(meshnode.ConfigError, match=message) as caught:
            async with meshnode.variables_at(f"redis://{credentials}{address}"):
                pass
        assert "h0rse" not in str(caught.value)
        assert str(caught.value).startswith(f"redis://{address}: ")
    async with meshnode.variables_at(f"redis://:right-horse@{address}") as variables:
        await variables.register("n", int, 0)
        assert "horse" not in repr(variables._state.name)  # type: ignore[attr-defined]
    assert "h0rse" not in "".join(capfd.readouterr())


async def test_keys_that_hold_something_else_are_left_as_they_are(redis_server: RedisServer) -> None:
    import redis.asyncio as client

    prefix = secrets.token_hex(4)
    async with client.Redis.from_url(redis_server.url) as server:
        await server.set(f"{{{prefix}}}:state", "mine")
        with pytest.raises(meshnode.ConfigError, match=r"hold other data; choose different keys with \?prefix=NAME"):
            async with meshnode.variables_at(f"{redis_server.url}?prefix={prefix}"):
                pass
        assert await server.get(f"{{{prefix}}}:state") == b"mine"


async def test_partly_evicted_log_is_not_treated_as_empty(
    redis_server: RedisServer, connect: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    import redis.asyncio as client

    prefix = secrets.token_hex(4)
    url = f"{redis_server.url}?prefix={prefix}"
    variables = await connect(url)
    await variables.register("n", int, 0)
    async with client.Redis.from_url(redis_server.url) as server:
        await server.delete(f"{{{prefix}}}:log")
    for value in (1, 2):  # the log is gone; the log begins in the middle
        with pytest.raises(meshnode.ConfigError, match="is missing part of the variables' log; disable eviction"):
            await connect(url, "late")
        assert await variables.set("n", value) > 0
    monkeypatch.setattr(states, "SNAPSHOT_EVERY", 1)
    await variables.set("n", 3)
    async with asyncio.timeout(60):  # the next snapshot repairs it
        while True:
            with contextlib.suppress(meshnode.ConfigError):
                assert await (await connect(url, "late")).get("n") == 3
                break


@pytest.mark.slow
def test_child_process_shares_variables(redis_server: RedisServer) -> None:
    """The child uses the blocking API and knows only the URL."""
    import subprocess
    import sys

    url = f"{redis_server.url}?prefix={secrets.token_hex(4)}"
    script = (
        "import meshnode, sys\n"
        "with meshnode.variables_at(sys.argv[1]) as variables, variables.watch('n') as watch:\n"
        "    variables.set('n', 1)\n"
        "    print(next(watch).value, next(watch).value)\n"
    )
    with meshnode.variables_at(url) as variables:
        variables.register("n", int, 0)
        with variables.watch("n") as watch:
            child = subprocess.Popen(
                [sys.executable, "-c", script, url], stdout=subprocess.PIPE, text=True, env={**os.environ}
            )
            assert next(watch).value == 1
            variables.set("n", 2)
            assert child.communicate(timeout=60)[0] == "1 2\n"
