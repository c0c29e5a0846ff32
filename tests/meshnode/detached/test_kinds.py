"""A kind of run that the source does not know registers itself, and then works as the others do."""

import asyncio
from functools import partial

import msgspec
import pytest

from meshnode.detached import inputs
from meshnode.detached.execution import execute
from meshnode.detached.run_kind import PreparedSubmission, RunKind
from meshnode.errors import InvalidInput
from meshnode.evaluation.options import DetachedOptions
from meshnode.evaluation.request import PreparedRun
from tests.support.waiting import until


class SumOptions(DetachedOptions, total=False):
    factor: int


class Total(msgspec.Struct):
    value: int


async def test_a_new_kind_is_submitted_paused_resumed_and_awaited(lab):
    node, gate, epochs = await lab.start("a"), asyncio.Event(), []

    async def prepare(submission):
        run = PreparedRun("sum", submission.program)
        return PreparedSubmission(run, inputs.encode_options(submission.options), submission.examples)

    async def add(run):
        epochs.append(run.record.epoch)
        await gate.wait()
        return Total(run.options["factor"] * sum([example["n"] async for example in run.examples]))

    execute_sum = partial(execute, node.mesh, add)
    node.detached.register(
        RunKind(name="sum", options=SumOptions, prepare=prepare, execute=execute_sum, result=Total, unit="numbers")
    )
    assert list(node.detached.kinds) == ["evaluation", "optimisation", "selection", "job", "sum"]
    with pytest.raises(InvalidInput, match="no option 'metric'"):
        await node.detached.submit("sum", "toy", [{"n": 1}], {"metric": "exact"})
    await node.detached.submit("sum", "toy", [{"n": 1}, {"n": 2}], {"factor": 10})
    run = await node.detached.get("last")
    await until(lambda: epochs)
    await run.pause()
    await until(lambda: not node.detached.ownership.owns(run.id))
    assert ((status := await run.progress()).status, status.format_done()) == ("paused", "0 of 2 numbers")
    with pytest.raises(InvalidInput, match="retry_failed"):
        await run.resume(retry_failed=True)
    gate.set()
    await run.resume()
    assert (await run.wait(), len(epochs)) == (Total(30), 2)
    for unusable in ("job", "product"):
        with pytest.raises(InvalidInput, match=unusable):
            await node.detached.submit(unusable, "toy", [{"n": 1}], {})
