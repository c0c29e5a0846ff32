"""Demos for DSPy programs that the whole mesh agreed on; four real nodes, their workers, a model behind real HTTP.

Also covers an evaluation during which one of the four is killed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any

import dspy
import msgspec
import pytest

import meshnode
from consensus.selection.agreement import Proof
from meshnode.integrations.dspy import demos as on_a_worker
from meshnode.integrations.dspy.worker import ServedProgram, adapt
from meshnode.models.cache import TAG
from meshnode.optimization.demos import RoundProgress, of_proof
from meshnode.optimization.demos.round_spec import BOOTSTRAP, BOOTSTRAPPED, SCORED, TRACED
from tests.compatibility.releases import HERE
from tests.e2e.conftest import Cluster
from tests.meshnode.integrations.dspy.app import app, said_something
from tests.meshnode.integrations.dspy.conftest import a_model, all_at_work, exact, examples, launch_node
from tests.meshnode.integrations.dspy.model import Model
from tests.meshnode.integrations.dspy.optimizer_results import rows
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::Warning")]

REPLY = "reply.predict"  # the second of two steps, as DSPy names it
TRAIN = [*examples("train"), *examples("dev")]


@pytest.fixture(scope="module")
def four(nodes: Cluster, shared_mesh: meshnode.BlockingMesh) -> Iterator[None]:
    """Two more nodes, because tolerating one Byzantine validator takes four."""
    for name in ("node-3", "node-4"):
        launch_node(nodes, name, nodes.nodes[0].seed)
    more = nodes.collect()
    wait_until(lambda: all_at_work(nodes, shared_mesh), "four nodes with slots", 120)
    yield
    for node in more:
        node.process.terminate()
    for node in more:
        node.process.wait(60)
        nodes.nodes.remove(node)
    wait_until(lambda: sum(member.state == "alive" for member in shared_mesh.members()) == 3, "the two, and the caller")


def demos_of(program: Any) -> dict[str, list[dict[str, Any]]]:
    return {name: [demo.toDict() for demo in one.demos] for name, one in program.named_predictors()}


@pytest.mark.slow
def test_fewer_runs_are_made_if_fewer_are_wanted(mesh: meshnode.BlockingMesh, model: Model) -> None:
    request_counts = []
    for wanted in ({}, {"runs": 1}):
        before = model.total
        mesh.DemoConsensus(metric="same", k=2, **wanted).compile(mesh.remote("qa"), trainset=TRAIN)
        request_counts.append(model.total - before)
    assert request_counts[1] < request_counts[0] / 2


@pytest.mark.slow
def test_the_optimizer_can_choose_the_number_of_demos(mesh: meshnode.BlockingMesh, model: Model) -> None:
    del model
    compiled = mesh.DemoConsensus(metric="same", k="auto").compile(mesh.remote("qa"), trainset=TRAIN)
    chosen = compiled.demo_selection
    assert chosen.decided == "mesh"
    assert len(chosen.sizes) > 1
    assert [len(demos) for demos in demos_of(compiled).values()] == [len(chosen.demos)]


@pytest.mark.usefixtures("four")
@pytest.mark.slow
def test_a_compiled_program_carries_the_demos_that_the_mesh_agreed_on(
    mesh: meshnode.BlockingMesh, model: Model
) -> None:
    del model
    updates: list[RoundProgress] = []
    optimizer = mesh.DemoConsensus(metric=said_something, k=4, deadline_s=120, on_progress=updates.append)
    student = mesh.remote("two_steps")
    compiled = optimizer.compile(student, trainset=TRAIN)
    chosen: Any = compiled.demo_selection
    assert (chosen.decided, chosen.reason) == ("mesh", "")
    assert of_proof(chosen.proof).demos == chosen.demos
    assert len(chosen.proof.validators) == 4
    assert optimizer.selection == chosen
    assert compiled._compiled
    assert not any(demos_of(student).values()), "the student is as it was"
    demos = demos_of(compiled)
    bootstrapped = [demo for demo in chosen.demos if set(demo) == {"query", REPLY}]
    assert bootstrapped, "the metric liked every run, so nodes had runs to propose"
    assert [{step["predictor"] for step in trace} for trace in chosen.traces] == [
        {"query", REPLY} if demo in bootstrapped else set() for demo in chosen.demos
    ]
    assert demos["query"][0] == {"augmented": True, **bootstrapped[0]["query"]}
    assert demos[REPLY][0] == {"augmented": True, **bootstrapped[0][REPLY]}
    assert len(demos["query"]) == len(demos[REPLY]) == len(chosen.demos)
    assert compiled(question=TRAIN[0].question).answer, "it runs, and carries them to the nodes"
    assert [one.phase for one in updates][-1] == "decided"
    assert {"candidates", "commitments"} < {one.phase for one in updates}


@pytest.mark.usefixtures("four")
@pytest.mark.slow
def test_killing_a_cache_node_mid_evaluation_does_not_change_the_score(
    mesh: meshnode.BlockingMesh, nodes: Cluster, model: Model, ran_on_the_mesh: Callable[[], int]
) -> None:
    assert sum(TAG in member.tags for member in mesh.members() if member.slots) == 4
    devset = [
        dspy.Example(question=f"{one.question} {n}", answer=one.answer).with_inputs("question")
        for n in range(20)
        for one in examples("dev")
    ]
    program = mesh.remote("cached")
    program.demos = examples("train")
    model.latency_s = 0.05
    before = model.total
    killed: list[int] = []

    def metric(example: Any, prediction: Any, trace: Any = None) -> bool:
        if not killed and model.total - before > 30:
            killed.append(1)
            nodes.nodes[2].kill()
        return exact(example, prediction)

    try:
        result = mesh.Evaluate(devset=devset, metric=metric)(program)
    finally:
        model.latency_s = 0.0
    assert killed
    assert rows(result) == rows(dspy.Evaluate(devset=devset, metric=exact, num_threads=8)(mesh.local(program)))
    assert ran_on_the_mesh() == len(devset)


def test_a_worker_bootstraps_what_dspys_own_optimizer_bootstraps(model: Model) -> None:
    program = app.programs["two_steps"]()
    served = adapt(program, app)
    assert isinstance(served, ServedProgram)
    labeled = [example.toDict() for example in TRAIN[6:]]
    state = {BOOTSTRAP: {"metric": "said_something", "threshold": None, "labelled": labeled}}
    bootstrapping = served.with_state(json.dumps(state).encode())
    serial: Any = dspy.BootstrapFewShot(metric=said_something, max_bootstrapped_demos=3, max_labeled_demos=0)
    with dspy.context(lm=a_model(model)):
        teacher = dspy.LabeledFewShot(k=6).compile(program, trainset=TRAIN[6:], sample=False)
        expected = demos_of(serial.compile(program, teacher=teacher, trainset=TRAIN[:3]))
    outputs = [bootstrapping(example.toDict()) for example in TRAIN[:3]]
    demos = [output[BOOTSTRAPPED] for output in outputs]
    for output, demo in zip(outputs, demos, strict=True):  # each predictor is called once, so the demos are the steps
        assert {step["predictor"]: {**step["inputs"], **step["outputs"]} for step in output[TRACED]} == demo
    assert {name: [{"augmented": True, **demo[name]} for demo in demos] for name in demos[0]} == expected
    rejected = {BOOTSTRAP: {"metric": "same", "threshold": None, "labelled": labeled}}
    mismatch = served.with_state(json.dumps(rejected).encode())({"question": "?", "answer": "nothing like it"})
    assert mismatch[SCORED] == 0


def test_demos_apply_to_all_or_named_predictors_and_unknown_ones_are_rejected() -> None:
    program = app.programs["two_steps"]()
    parts = {"query": {"question": "q", "query": "x"}, REPLY: {"question": "q", "query": "x", "answer": "a"}}
    on_a_worker.show(program, [{"question": "p", "answer": "b"}, parts], {})
    assert demos_of(program)["query"] == [{"augmented": True, **parts["query"]}, {"question": "p", "answer": "b"}]
    with pytest.raises(meshnode.InvalidInput, match="unknown predictors: other"):
        on_a_worker.show(program, [{"other": {"a": "b"}}], {})
    with pytest.raises(meshnode.InvalidInput, match=BOOTSTRAP):
        on_a_worker.take(json.dumps({BOOTSTRAP: {"metric": 1}}).encode())


def test_a_compiled_submodule_keeps_its_demos_and_a_demo_of_only_objects_is_flat() -> None:
    program, demo = app.programs["two_steps"](), {"question": {"a": 1}, "answer": {"b": [{}]}}
    program.reply._compiled = True
    on_a_worker.show(program, [demo], {})
    assert (program.query.demos, program.reply.predict.demos) == ([dspy.Example(demo)], [])


def test_the_files_of_earlier_releases_load(tmp_path) -> None:
    from meshnode.dspy import load

    proof = HERE / "stored" / "07a5279" / "proof.json"
    selected = of_proof(msgspec.json.decode(proof.read_bytes(), type=Proof)).demos
    assert demos_of(load(dspy.ChainOfThought("text -> answer"), proof)) == {"predict": selected}
    (local := tmp_path / "demos.json").write_text(json.dumps({"demos": [{"self": {"text": "t", "answer": "\0[[1]]"}}]}))
    loaded = load(dspy.Predict("text -> answer"), local)
    assert demos_of(loaded) == {"self": [{"augmented": True, "text": "t", "answer": [[1]]}]}


def test_a_saved_state_names_a_predictors_model_without_its_connection() -> None:
    program = dspy.Predict("question -> answer")
    program.lm = dspy.LM("openai/small", temperature=0.5, api_key="made-up", extra_headers={"key": "made-up"})
    saved: Any = ServedProgram(program, []).find_saved_state()
    assert "made-up" not in json.dumps(saved)
    loaded = dspy.Predict("question -> answer").load_state(saved)
    assert (loaded.lm.model, loaded.lm.kwargs["temperature"]) == ("openai/small", 0.5)


def test_falls_back_to_local_bootstrap_with_a_reason(mesh: meshnode.BlockingMesh, model: Model) -> None:
    own = meshnode.App()
    own.program("unknown_to_the_nodes")(app.programs["two_steps"])
    own.metric("said_something")(said_something)
    own.lm(lambda: a_model(model))
    seed = next(member.address for member in mesh.members() if member.role == "node")
    with meshnode.connect(seed, app=own) as other:
        optimizer = other.DemoConsensus(metric="said_something", k=2, max_labeled_demos=0)
        compiled = optimizer.compile(other.remote("unknown_to_the_nodes"), trainset=TRAIN[:4])
    assert compiled.demo_selection.decided == "local"
    assert "nodes with the program, and 0 answered" in compiled.demo_selection.reason
    assert compiled.demo_selection.scores == [1.0, 1.0]
    assert compiled.demo_selection.proof is None
    assert [demo["answer"] for demo in demos_of(compiled)[REPLY]]


def test_examples_that_cannot_be_sent_are_selected_and_scored_here(mesh: meshnode.BlockingMesh, model: Model) -> None:
    train = [one.copy(source=object()) for one in TRAIN[:6]]
    with dspy.context(lm=a_model(model)):
        chosen = (
            mesh.DemoConsensus(metric=said_something, k=2)
            .compile(mesh.remote("two_steps"), trainset=train)
            .demo_selection
        )
    assert (chosen.decided, chosen.scores) == ("local", [1.0, 1.0])


def test_compile_errors_explain_the_cause(mesh: meshnode.BlockingMesh) -> None:
    with pytest.raises(meshnode.InvalidInput, match=r"@app\.metric"):
        mesh.DemoConsensus(metric=lambda *_: True)
    with pytest.raises(meshnode.UnknownMethod, match="no metric 'other'"):
        mesh.DemoConsensus(metric="other")
    with pytest.raises(meshnode.InvalidInput, match=r"mesh\.remote"):
        mesh.DemoConsensus(metric="exact").compile(dspy.Predict("question -> answer"), trainset=TRAIN)
