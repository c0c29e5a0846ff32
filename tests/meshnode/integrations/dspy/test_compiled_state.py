"""Conversion between `mesh.optimize` states and compiled DSPy programs."""

from __future__ import annotations

from pathlib import Path

import dspy
import pytest

import meshnode
from tests.meshnode.integrations.dspy.conftest import examples

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]


def test_optimized_state_round_trips_through_a_program(mesh: meshnode.BlockingMesh, tmp_path: Path) -> None:
    found = mesh.optimize(
        "two_steps", examples("dev"), train=examples("train"), metric="same", max_trials=3, max_demos=4, keep=False
    )
    assert found.state["demos"]
    compiled = mesh.local(mesh.remote("two_steps", found.state))
    assert isinstance(compiled, dspy.Module)
    demo_counts = [len(predictor.demos) for _, predictor in compiled.named_predictors()]
    assert demo_counts == [len(found.state["demos"])] * 2

    compiled.save(tmp_path / "best.json")
    again = mesh.remote("two_steps", tmp_path / "best.json")
    assert [len(predictor.demos) for _, predictor in again.named_predictors()] == demo_counts
    assert again(question="parse a document").answer == compiled(question="parse a document").answer
    scores = {
        mesh.evaluate("two_steps", examples("dev"), metric="same", state=state, keep=False).score
        for state in (found.state, compiled, again, tmp_path / "best.json")
    }
    assert scores == {found.score}


def test_instructions_are_tried_with_a_program_of_one_predictor(mesh: meshnode.BlockingMesh) -> None:
    found = mesh.optimize(
        "qa",
        examples("dev"),
        metric="same",
        max_trials=2,
        max_demos=0,
        instructions=["Say it."],
        strategy="random",
        keep=False,
    )
    tried = found.trials[-1]
    assert (tried.candidate.state, tried.error) == ({"instructions": "Say it."}, "")
    program = mesh.remote("qa", tried.candidate.state)
    assert program.predict.signature.instructions == "Say it."
    with pytest.raises(meshnode.InvalidInput, match="need a program with one predictor; this one has query, reply"):
        mesh.remote("two_steps", tried.candidate.state)


def test_instructions_may_name_their_predictors(mesh: meshnode.BlockingMesh) -> None:
    before = mesh.remote("two_steps")
    after = mesh.remote("two_steps", {"instructions": {"reply.predict": "Say it."}})
    assert after.reply.predict.signature.instructions == "Say it."
    assert after.query.signature.instructions == before.query.signature.instructions
    for wrong in ({"answer": "Say it."}, {"query": 1}):
        with pytest.raises(
            meshnode.InvalidInput, match="names of predictors to strings; this program has query, reply"
        ):
            mesh.remote("two_steps", {"instructions": wrong})
