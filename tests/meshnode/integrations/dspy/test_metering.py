"""An ordinary `dspy.LM`, which calls its provider itself, counts towards spend and budgets."""

from __future__ import annotations

import asyncio
import contextvars
import uuid
from typing import Any

import dspy
import pytest

import meshnode
from meshnode.dspy import Optimize
from meshnode.evaluation.spending import spent_on
from meshnode.integrations.dspy.program_attributes import changed_since_built
from meshnode.programs.isolation.program_copies import Built
from tests.meshnode.integrations.dspy.conftest import exact, examples
from tests.meshnode.integrations.dspy.direct_requests import ordinary
from tests.meshnode.integrations.dspy.vendor import USD, Vendor
from tests.support.internals import node_behind, run_on

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]


def spent(mesh: meshnode.BlockingMesh, run: str) -> Any:
    return run_on(mesh, spent_on(node_behind(mesh).mesh, run))


def test_a_session_pays_for_responses_but_not_for_cache_hits_or_errors(
    shared_mesh: meshnode.BlockingMesh, vendor: Vendor, monkeypatch: pytest.MonkeyPatch
) -> None:
    lm, run = ordinary(vendor), uuid.uuid4().hex
    lm(f"before {run}")
    with shared_mesh.session(run=run, runs=":memory:"):
        lm(run), lm(run), lm(f"twice {run}", n=2), asyncio.run(lm.acall(f"async {run}"))
        monkeypatch.setattr(vendor, "status", 400)
        with pytest.raises(dspy.LMInvalidRequestError):
            lm(f"refused {run}")
    found = spent(shared_mesh, run)
    assert (found.calls, found.usd) == (4, pytest.approx(4 * USD))


def test_a_budget_stops_requests_before_they_are_sent(shared_mesh: meshnode.BlockingMesh, vendor: Vendor) -> None:
    lm = ordinary(vendor, cache=False)
    session = shared_mesh.session(run=uuid.uuid4().hex, runs=":memory:", budget_usd=3.5 * USD)
    with session, pytest.raises(dspy.LMBillingError, match="budget"):
        [lm("Why?") for _ in range(10)]
    assert 1 <= len(vendor.take()) <= 4


@pytest.mark.parametrize("program", ["sync", "async"])
def test_a_finished_call_in_this_process_does_not_take_a_sessions_charges(vendor: Vendor, program: str) -> None:
    contexts = []

    def answer(inputs):
        contexts.append(contextvars.copy_context())  # as a timer, a task or uncollected garbage does
        return {"answer": "yes"}

    async def answer_async(inputs):
        return answer(inputs)

    app = meshnode.App()
    app.program("sync", keeps="worker")(lambda: answer)
    app.program("async", keeps="worker")(lambda: answer_async)
    with meshnode.connect(app=app, seeds=()) as mesh:
        assert mesh.evaluate(program, [{"question": "Why?", "answer": "yes"}], metric="exact").score == 100
        assert contexts
        lm = ordinary(vendor, cache=False)
        session = mesh.session(run=uuid.uuid4().hex, runs=":memory:", budget_usd=3.5 * USD)
        with session, pytest.raises(dspy.LMBillingError, match="budget"):
            [lm("Why?") for _ in range(10)]
    assert 1 <= len(vendor.take()) <= 4


def test_a_model_without_a_price_is_free_on_this_machine(shared_mesh: meshnode.BlockingMesh, vendor: Vendor) -> None:
    lm, run = ordinary(vendor, "homemade", cache=False), uuid.uuid4().hex
    with shared_mesh.session(run=run, runs=":memory:", budget_usd=1):
        lm("Why?")
    assert spent(shared_mesh, run).unpriced_calls == 1


@pytest.mark.slow
def test_requests_of_workers_are_charged_to_the_run(mesh: meshnode.BlockingMesh) -> None:
    run = uuid.uuid4().hex
    with mesh.session(run=run, runs=":memory:"):
        mesh.remote("qa")(question="parse braces")
    assert spent(mesh, run).calls == 1


def test_a_budget_refuses_any_other_model_without_a_price(shared_mesh: meshnode.BlockingMesh) -> None:
    lm = dspy.LM("openai/homemade", api_base="http://models.invalid/v1", api_key="made-up", cache=False, num_retries=0)
    refusal = "cannot cover openai/homemade: its price is unknown"

    def session():
        return shared_mesh.session(run=uuid.uuid4().hex, runs=":memory:", budget_usd=1)

    with session(), pytest.raises(dspy.LMBillingError, match=refusal):
        lm("Why?")
    with dspy.context(lm=lm):
        with pytest.raises(meshnode.InvalidInput, match=refusal), session():
            pass
        with pytest.raises(meshnode.InvalidInput, match=refusal):
            Optimize(exact, budget_usd=1).compile(dspy.Predict("question -> answer"), trainset=examples("train"))


def test_a_used_model_that_a_program_holds_is_no_change(vendor: Vendor) -> None:
    program = dspy.Module()
    program.helper = ordinary(vendor, cache=False)
    built = Built(program)
    earlier = built.fresh().deepcopy()
    program.helper("Why?")
    assert changed_since_built(built, earlier) == changed_since_built(built, built.fresh().deepcopy()) == []
    earlier.helper.kwargs["temperature"] = 2
    assert changed_since_built(built, earlier) != []
