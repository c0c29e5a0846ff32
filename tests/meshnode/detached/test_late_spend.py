"""A detached run's totals include the spend records that arrive after its end."""

import asyncio
from types import SimpleNamespace

import pytest

import meshnode
from meshnode.core.host.node_registry import LocalNode
from meshnode.evaluation import spending
from meshnode.evaluation.results import Spent
from meshnode.models.request_types import Origin
from meshnode.models.responses.usage_types import Usage
from meshnode.server.mesh_runs import MeshRuns
from tests.meshnode.detached.lab import EXAMPLES, echo
from tests.support.waiting import until

KINDS = {"evaluate": {}, "optimize": {"max_trials": 2, "instructions": ["x"]}, "select_demos": {"k": 1}}


class Stateful:
    def load_state(self, state):
        pass

    async def __call__(self, example, session=None):
        return await echo(example)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.sweep
async def test_a_result_gets_the_calls_of_a_host_that_returns(lab, monkeypatch, kind):
    def pay(node):
        node.models.spending.record("gpt", Origin(run=run.id), Usage(10, 2), 250_000_000)

    lab.app.program("stateful")(Stateful)
    lab.gated_from = 0
    node = await lab.start("a", store="shared", http=True, gossip_profile="lan")
    monkeypatch.setenv("MESHNODE_RUNS", node.detached.store.url)
    with monkeypatch.context() as patch:
        patch.setattr(spending, "unreachable_sources", lambda _: ["b"])
        run = await getattr(node.detached, kind)("stateful", EXAMPLES, **KINDS[kind])
        pay(node)
        lab.gate.set()
        await run.wait()
    assert (await run.wait()).spent == Spent(0.25, 1, 10, 2, lacks=("b",))

    returned = await lab.start("b", store="shared", gossip_profile="lan")
    pay(returned)
    await until(lambda: [one.state for one in node.mesh.members()] == ["alive"] * 2)
    total, result = Spent(0.5, 2, 20, 4), await run.wait()
    assert (result.spent, (await run.progress()).spent_usd) == (total, 0.5)
    http = LocalNode(node.ready["http"], node.token)
    stored = await asyncio.to_thread(meshnode.runs.load, run.id, node=http)
    (listed,) = await MeshRuns(node, "local").newest({"whole": "1"})
    for shown in (stored.run.summary, listed, listed["summary"]):
        assert shown["spent"] == total.to_json()
        assert kind != "evaluate" or shown["cost_usd"] == result.cost_usd == 0.5


@pytest.mark.parametrize(
    ("members", "calls", "expected"),
    [
        ([("b", "alive"), ("c", "dead")], 3, (3, ())),  # c was there when the run ended
        ([("b", "dead")], 3, (3, ("b",))),
        ([("b", "dead"), ("b", "alive")], 2, (2, ("b",))),  # another node has taken its name
        ([], 2, (2, ("b",))),  # it has dropped out of the member list
        ([("b", "alive")], 1, (2, ("b",))),  # records were lost
    ],
)
def test_the_mark_stays_until_the_records_are_back(members, calls, expected):
    mesh = SimpleNamespace(members=lambda: [SimpleNamespace(name=name, state=state) for name, state in members])
    stored, recorded = Spent(0.5, 2, 0, 0, lacks=("b",)), Spent(0.5, calls, 0, 0, lacks=("c",))
    spent = spending.updated_totals(mesh, stored, None, recorded)["spent"]
    assert (spent.calls, spent.lacks) == expected
