"""A request whose response is lost in a crash is charged an estimate, once there are responses to estimate from."""

import json
from contextlib import suppress

import pytest

from consensus.machines.ledger import NANO
from meshnode.models.limits.middleware import SenderDied
from meshnode.models.limits.spend_checkpoint import SpendCheckpoint
from meshnode.models.limits.spend_records import SpendRecords
from meshnode.models.node_services import DirectRequest, Settlement
from meshnode.models.request_types import Call, Origin, Usage
from tests.meshnode.models.limits.budgets import LONGEST, OUTPUT_USD, set_budget
from tests.support.model_mesh import mesh
from tests.support.waiting import until

BODY = json.dumps({"max_tokens": LONGEST}).encode()
REQUEST = DirectRequest(Call("claude-sonnet-4-5", "chat", BODY, origin=Origin(run="r")))


@pytest.fixture
async def node():
    async with mesh({}) as (one,):
        await set_budget([one], 50, "run r")
        yield one


async def send(node, settlement):
    with suppress(SenderDied):
        await (await node.models.direct.admit(REQUEST)).settle(settlement)


@pytest.mark.parametrize(("seen", "charged"), [([], LONGEST), ([100, 300], 2400), ([20_000], LONGEST)])
async def test_a_node_checkpoints_eight_times_the_longest_response(node, monkeypatch, seen, charged):
    checkpoints = []
    monkeypatch.setattr(SpendCheckpoint, "keep", lambda *fields: checkpoints.append(fields[3] / NANO) or True)
    for tokens in seen:
        await send(node, Settlement(Usage(10, tokens)))
    for _ in range(16):
        await node.models.direct.admit(REQUEST)
    least = (sum(seen) + 16 * charged) * OUTPUT_USD
    await until(lambda: least <= checkpoints[-1] < 1.2 * least)


@pytest.mark.parametrize(
    ("settlement", "charged"), [(Settlement(ending="lost"), 2400), (Settlement(Usage(estimated=True)), LONGEST)]
)
async def test_a_dead_worker_is_charged_the_estimate_and_a_timeout_its_reservation(node, settlement, charged):
    await send(node, Settlement(Usage(10, 300)))
    await send(node, settlement)
    (total,) = node.models.spending.sums("run", 0)
    assert total.cut_off / NANO == pytest.approx(charged * OUTPUT_USD, rel=0.01)


async def test_a_run_under_the_budget_of_a_model_reports_its_part_of_a_crash(tmp_path):
    spending = SpendRecords(tmp_path)
    checkpoint = SpendCheckpoint(spending.database, spending.write)
    checkpoint.begin(1)
    checkpoint.keep("model gpt", 7, 100)
    checkpoint.keep("run r", 0, 60)
    for _ in range(2):  # a second restart adds nothing
        checkpoint.before()
        assert {one.name: one.cut_off for one in spending.sums("run", 0)} == {"r": 60, "": 40}
        assert {one.name: one.cut_off for one in spending.sums("model", 0)} == {"gpt": 100}
    spending.database.close()
