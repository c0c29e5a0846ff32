"""A restore keeps the revocations and the spending that its data directory knows of."""

import asyncio
import hashlib
import io
import shutil
import time

import pytest

from consensus.machines.api_keys import AddKey, ApiKey, RevokeKey
from consensus.machines.ledger import NONE, Limit, Rules, Take, Want
from meshnode.backup.restore import restore_backup, verify_backup
from meshnode.state.wal.disaster_recovery import forget
from tests.meshnode.backup.backups import file_of, take

ACCOUNT = "user alice"


class Server:
    def __init__(self, nodes, folder):
        self.nodes, self.folder, self.data = nodes, folder, folder / "data"
        self.serial = 0

    async def start(self):
        self.node = await self.nodes.start("a", data_dir=self.data)
        await self.node.mesh.state.barrier("linearizable")

    async def stop(self):
        await self.nodes.running.pop("a").stop()

    async def restore(self, backup):
        if self.nodes.running:
            await self.stop()
        file, url = io.BytesIO(file_of(*backup)), f"sqlite:///{self.folder}/runs.db"
        restored = await asyncio.to_thread(restore_backup, file, verify_backup(file), self.data, url)
        await self.start()
        return restored

    async def propose(self, command):
        result = await self.node.mesh.state.propose(command)
        await self.node.mesh.state.barrier("linearizable")
        return result

    async def add_keys(self, *users):
        for user in users:
            digest = hashlib.sha256(f"{user} {time.time()}".encode()).digest()
            await self.propose(AddKey(ApiKey(user, digest, time.time())))

    async def spend(self, total, more=0):
        """Report a gateway's total spending, and return how much more of the budget it gets."""
        self.serial += 1
        period = self.node.mesh.state.machine.ledger.period(ACCOUNT, 0)
        want = Want(ACCOUNT, "money", total + more, total + more, total, period)
        return (await self.propose(Take("gateway", 1, self.serial, (want,)))).given[0].amount - total

    def valid_keys(self):
        return [key.user for key in self.node.mesh.state.machine.api_keys if not key.is_expired(time.time())]

    def budget(self):
        account = self.node.mesh.state.machine.ledger.get(ACCOUNT)
        return sum(period.spent() for period in account.periods.values()), account.rules.money


@pytest.fixture
async def server(nodes, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{tmp_path}/runs.db")
    server = Server(nodes, tmp_path)
    await server.start()
    return server


async def test_revoked_and_replaced_keys_stay_revoked_through_repeated_restores(server):
    await server.add_keys("kept", "leaked", "replaced")
    backup = await take(server.node)
    for user in ("leaked", "replaced"):
        await server.propose(RevokeKey(user))
    await server.add_keys("replaced", "new")
    for _ in range(2):
        restored = await server.restore(backup)
        assert (restored.keys.revoked, restored.keys.expired) == (["leaked", "replaced"], ["replaced", "new"])
        assert (server.valid_keys(), restored.knows_later_state) == (["kept"], True)
    await server.add_keys("new")
    assert server.valid_keys() == ["kept", "new"]


async def test_a_newer_backup_brings_back_the_keys_that_an_older_one_lacked(server):
    await server.add_keys("bob")
    older = await take(server.node)
    await server.add_keys("alice", "leaked")
    newer = await take(server.node)
    await server.propose(RevokeKey("leaked"))
    await server.restore(older)
    await server.restore(newer)
    assert server.valid_keys() == ["bob", "alice"]


async def test_a_data_directory_that_is_older_than_the_backup_changes_nothing(server):
    await server.add_keys("leaked")
    await server.stop()
    shutil.copytree(server.data, server.folder / "old")
    await server.start()
    await server.propose(RevokeKey("leaked"))
    await server.add_keys("alice")
    backup = await take(server.node)
    server.data = server.folder / "old"
    restored = await server.restore(backup)
    assert (server.valid_keys(), restored.knows_later_state) == (["alice"], False)


@pytest.mark.parametrize("fault", ["damaged log", "state set aside"])
async def test_what_is_left_of_the_state_counts(server, fault):
    await server.add_keys("leaked")
    backup = await take(server.node)
    await server.propose(RevokeKey("leaked"))
    await server.add_keys("damaged-here", *(f"later{number}" for number in range(5)))
    await server.stop()
    if fault == "damaged log":
        (segment,) = (one for one in server.data.glob("raft/log/*.wal") if b"damaged-here" in one.read_bytes())
        segment.write_bytes(segment.read_bytes().replace(b"damaged-here", b"DAMAGED-HERE"))
    else:
        await asyncio.to_thread(forget, server.data)
    restored = await server.restore(backup)
    assert (server.valid_keys(), restored.knows_later_state) == ([], False)


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_spending_stays_under_the_limit_of_the_backup(server, is_recreated):
    await server.propose(Limit(ACCOUNT, Rules(money=100)))
    await server.spend(10)
    backup = await take(server.node)
    if is_recreated:
        await server.propose(Limit(ACCOUNT, NONE))
    await server.propose(Limit(ACCOUNT, Rules(money=1000)))
    await server.spend(70)
    for _ in range(2):
        await server.restore(backup)
        assert server.budget() == (70, 100)
    own = 0 if is_recreated else 70  # a gateway counts for each account by itself
    assert await server.spend(own, more=31) == 0
    assert await server.spend(own, more=30) == 30
