"""The accounts of detached runs, beside processes of the last release without state format 7."""

import asyncio
from contextlib import closing

import pytest

from consensus.machines import formats
from consensus.machines.runs import ClaimRun, ControlRun, Copy, CreateRun, ReportRun, RunSpec
from meshnode import Config, Node
from tests.compatibility.mixed_mesh import Mesh
from tests.e2e.conftest import get
from tests.support.waiting import until

pytestmark = pytest.mark.slow

COPY = Copy("store", "absent")
#: Cancels the run "r" after another write, which lets it apply its own command, and waits for the account to close.
CANCEL = """
import asyncio, sys
from consensus.machines.runs import ControlRun
from meshnode import Config, Node

async def main():
    async with Node(Config(port=0, http=False, workers=0, role="client", seeds=[sys.argv[1]])) as node:
        state = node.mesh.state
        await state.barrier("linearizable")
        assert state.machine.ledger.rules("run r")
        for action in ("pause", "pause", "cancel"):
            await state.propose(ControlRun("r", action))
        async with asyncio.timeout(30):
            while state.machine.ledger.rules("run r"):
                await node.variables.set("cursor", 2)  # a snapshot counts only if it has a later entry

asyncio.run(main())
"""


def create(run_id):
    return CreateRun(run_id, RunSpec("evaluation", "qa", "exact", 1), (COPY,), 2.0)


async def test_an_earlier_client_sees_accounts_open_and_close(tmp_path):
    with closing(Mesh(tmp_path)) as mesh:
        async with Node(Config(port=0, http=False, workers=0)) as node:
            propose, gossip = node.mesh.state.propose, node.ready["gossip"]
            old = await asyncio.to_thread(mesh.start, "c9ffd42", "old", gossip, options=("--role", "client"))

            async def budgets():
                await asyncio.to_thread(get, old["http"], "/variables/cursor?consistency=linearizable")
                limits = (await asyncio.to_thread(get, old["http"], "/models/limits"))["limits"]
                return [one["budget_usd"] for one in limits]

            await node.variables.register("cursor", int, 0)
            await until(lambda: len(node.mesh.members()) == 2)
            await propose(create("r"))
            assert node.status()["format"] < formats.RUN_ACCOUNTS  # a budget alone waits for the client's upgrade
            async with node.session(ttl_s=300) as session:
                await session.variables.set("cursor", 1)
            assert (node.status()["format"], await budgets()) == (formats.RUN_ACCOUNTS, [2])
            await propose(ClaimRun("r", 0, COPY))
            await propose(ReportRun("r", 1, "failed"))
            assert await budgets() == []
            await propose(ControlRun("r", "resume", 5.0))
            assert await budgets() == [5]
            writer = mesh.processes["writer"] = mesh.run("c9ffd42", "-c", CANCEL, gossip)
            assert await asyncio.to_thread(writer.wait, 90) == 0
