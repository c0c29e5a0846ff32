"""A restore keeps the revocations and the spending that its data directory knows of."""

import asyncio
import hashlib
import io
import shutil
import time

import pytest

from consensus.machines.api_keys import AddKey, ApiKey, RevokeKey
from consensus.machines.ledger import NANO, NONE, Limit, Rules, Take, Want
from meshnode.backup.restore import restore_backup, verify_backup
from meshnode.models.limits.user_accounts import DEFAULT, accounts_of_user
from meshnode.models.request_types import Call
from meshnode.state.wal.disaster_recovery import forget
from tests.meshnode.backup.backups import file_of, take
from tests.meshnode.models.limits.budgets import vendor as vendor
from tests.support.waiting import until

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
        if "a" in self.nodes.running:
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

    async def spend(self, total, more=0, account=ACCOUNT):
        """Report a gateway's total spending, and return how much more of the budget it gets."""
        self.serial += 1
        period = self.node.mesh.state.machine.ledger.period(account, 0)
        want = Want(account, "money", total + more, total + more, total, period)
        return (await self.propose(Take("gateway", 1, self.serial, (want,)))).given[0].amount - total

    def valid_keys(self):
        return [key.user for key in self.node.mesh.state.machine.api_keys if not key.is_expired(time.time())]

    def budget(self, name=ACCOUNT):
        account = self.node.mesh.state.machine.ledger.get(name)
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
    for _ in range(2):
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


@pytest.mark.parametrize("has_default", [True, False])
async def test_a_user_whose_first_request_followed_the_backup_is_charged_to_its_default(server, has_default):
    if has_default:
        await server.propose(Limit(DEFAULT, Rules(money=100)))
    backup = await take(server.node)
    await server.propose(Limit(DEFAULT, Rules(money=1000)))
    [copy] = await accounts_of_user(server.node.mesh.state, ACCOUNT, is_paid=True)
    await server.spend(70, account=copy)
    for _ in range(2):
        await server.restore(backup)
        if has_default:
            assert await accounts_of_user(server.node.mesh.state, ACCOUNT, is_paid=True) == [copy]
            assert server.budget(copy) == (70, 100)
        else:
            assert not list(server.node.mesh.state.machine.ledger)


async def test_a_budget_that_was_configured_after_the_backup_keeps_its_spending(server):
    backup = await take(server.node)
    await server.propose(Limit(ACCOUNT, Rules(money=100), "configuration"))
    await server.spend(70)
    await server.restore(backup)
    assert server.budget() == (70, 100)


@pytest.mark.parametrize("in_backup", [NONE, Rules(money=1000 * NANO)])
async def test_a_survivor_commits_its_configured_budget_again_before_it_spends(server, vendor, in_backup):
    await server.propose(Limit("model gpt", in_backup, "configuration"))
    backup = await take(server.node)
    models = {"gpt": vendor.models["gpt"] | {"budget_usd": 1e-6}}
    survivor = await server.nodes.start("b", data_dir=server.folder / "b", models=models, voter="never")
    call = Call("gpt", "chat", b'{"messages": [{"role": "user", "content": "5 tokens"}], "max_tokens": 5}')
    assert (await survivor.models.ask(call)).status == 402
    await server.stop()
    shutil.rmtree(server.data / "raft")
    restored = await server.restore(backup)
    await until(lambda: survivor.mesh.state.machine.index >= restored.epoch, "the restored state")
    assert (await survivor.models.ask(call)).status == 402
    assert not vendor.stub.asked


async def test_spending_counts_once_after_the_restore_of_an_older_and_then_a_newer_backup(server):
    older = await take(server.node)
    await server.propose(Limit("user bob", Rules(money=100)))  # so the older one numbers its accounts differently
    await server.propose(Limit(ACCOUNT, Rules(money=100), "configuration"))
    newer = await take(server.node)
    await server.spend(30)
    for backup in (older, newer):
        await server.restore(backup)
    assert await server.spend(30, more=70) == 70
    assert server.budget() == (30, 100)
