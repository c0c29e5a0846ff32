"""A node's status reports for its evaluations."""

import pytest

import meshnode
from meshnode.errors import InvalidInput, MeshError
from meshnode.evaluation.active_runs import ActiveEvaluations
from meshnode.evaluation.results import Progress

app = meshnode.App()


@app.program("echo")
def echo():
    return lambda inputs, session=None: {"answer": inputs["question"]}


async def test_an_evaluation_that_was_refused_is_not_shown_and_one_that_ran_is():
    data = [{"question": "a", "answer": "a"}]
    async with meshnode.Node(meshnode.Config(port=0, http=False), app=app) as node:
        with pytest.raises(MeshError, match="ecko"):
            await node.evaluate("ecko", data, keep=False)
        with pytest.raises(MeshError, match="exakt"):
            await node.evaluate("echo", data, metric="exakt", keep=False)
        assert node.progress() == []
        await node.evaluate("echo", data, keep=False)
        assert [(one["program"], one["state"]) for one in node.progress()] == [("echo", "done")]


def test_failed_evaluation_is_shown_with_its_reason():
    active = ActiveEvaluations()
    some = Progress(done=3, total=9, score=0.0, failed=0, retries=0, rate=1.0, seconds=3.0, seconds_left=6.0, nodes={})

    def fail():
        with active.watch("echo", None) as note:
            note(some)
            raise InvalidInput("line 4 is no JSON")

    with pytest.raises(InvalidInput):
        fail()
    assert [(one["state"], one["why"]) for one in active.describe()] == [("failed", "line 4 is no JSON")]
