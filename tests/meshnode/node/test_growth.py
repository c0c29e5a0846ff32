"""A node frees the memory of departed members and finished evaluations."""

from __future__ import annotations

import gc

import msgspec
import pytest

import meshnode
from meshnode.evaluation.results import Row
from meshnode.mesh import Member, MemberChange
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until


async def test_all_membership_watches_are_consumed(nodes: Nodes) -> None:
    node = await nodes.start("one")
    watches = node.directory._watches
    await until(lambda: len(watches) >= 3, "the model, state backend and voter watchers")
    for number in range(1000):
        client = Member(name="client", node_id=f"c{number}", state="alive", address="127.0.0.1:1", role="client")
        node.directory.apply(MemberChange(client, None))
        node.directory.apply(MemberChange(msgspec.structs.replace(client, state="left"), "alive"))
    await until(lambda: not any(watch._waiting for watch in watches), "all of them to be read")


@pytest.mark.slow
async def test_the_rows_of_an_evaluation_are_freed_with_its_result(nodes: Nodes) -> None:
    app = meshnode.App()
    app.program("echo")(lambda: lambda inputs, session=None: {"answer": inputs["text"]})
    node = await nodes.start("one", app=app)
    examples = [{"text": str(number), "answer": str(number)} for number in range(100)]

    def rows() -> int:
        return sum(type(one) is Row for one in gc.get_objects())

    gc.collect()
    before = rows()
    gc.disable()  # large ones are not to wait for it
    try:
        for metric in ("exact", lambda example, prediction, trace=None: example["answer"] == prediction["answer"]):
            result = await node.evaluate("echo", examples, metric=metric)
            assert result.score == 100.0
            assert rows() - before == 100
            del result
            await until(lambda: rows() == before, "the rows to be freed")
    finally:
        gc.enable()
