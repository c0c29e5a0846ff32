"""Managed Redis: administrative commands are removed, or denied by an ACL."""

import pytest

import meshnode
from tests.meshnode.state.backends.opening import open_until_it_fails_with
from tests.support.ports import free_base
from tests.support.redis_server import RedisServer, need_redis

ADMIN = ("ROLE", "INFO", "CLIENT", "CONFIG", "SCRIPT", "HELLO", "COMMAND", "TIME", "WAIT")
USER = ("--user", "default", "on", "nopass", "~*", "+@all")


def without(*commands):
    return [word for command in commands for word in ("--rename-command", command, "")]


@pytest.fixture
def start_redis(tmp_path, request):
    need_redis()

    def start(*options):
        server = RedisServer(tmp_path, *options)
        request.addfinalizer(server.stop)
        return server.start()

    return start


@pytest.mark.parametrize(
    "options",
    [without("ROLE"), without(*ADMIN), [*USER, "-@dangerous", "-client", "-script"], [*USER, "-eval"]],
    ids=["no ROLE", "no admin commands", "admin commands denied", "EVAL denied"],
)
async def test_variables_work_without_admin_commands(start_redis, options):
    url = start_redis(*options).url
    async with meshnode.variables_at(url) as writer, meshnode.variables_at(url) as reader:
        await writer.register("n", int, 0)
        await writer.set("n", 7)
        assert await reader.get("n", consistency="linearizable") == 7


@pytest.mark.parametrize("removed", [["ROLE"], ADMIN])
async def test_a_replica_is_detected_without_role(start_redis, removed):
    replica = start_redis(*without(*removed), "--replicaof", "127.0.0.1", str(free_base()))
    assert isinstance(await open_until_it_fails_with(replica.url, "it is a replica"), meshnode.NoLeader)
