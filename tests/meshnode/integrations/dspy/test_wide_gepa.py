"""`mesh.GEPA` reflects concurrently, validates one child a step, and keeps the options of `dspy.GEPA`."""

import threading
from collections import Counter

import dspy
import pytest
from structlog.testing import capture_logs

from meshnode.errors import InvalidInput
from tests.meshnode.integrations.dspy.conftest import a_model, examples
from tests.meshnode.integrations.dspy.optimizer_results import state, with_feedback

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::Warning")]

NUMBERS = [dspy.Example(number=number).with_inputs("number") for number in range(34)]
TRAIN, VALIDATION = NUMBERS[:24], NUMBERS[24:]


class Length(dspy.Predict):
    """Answers with the length of its instructions, without a model."""

    def forward(self, **inputs):
        prediction = dspy.Prediction(length=len(self.signature.instructions))
        dspy.settings.trace.append((self, inputs, prediction))
        return prediction


def longer(_example, prediction, trace=None, pred_name=None, pred_trace=None):
    return dspy.Prediction(score=prediction.length / 1000, feedback="Say more.")


def numbers_in(records):
    return tuple(int(record["Inputs"]["number"]) for record in records["self"])


def compiled(mesh, proposer, **options):
    optimizer = mesh.GEPA(longer, instruction_proposer=proposer, track_stats=True, **options)
    return optimizer.compile(Length(dspy.Signature("number -> length", "Go")), trainset=TRAIN, valset=VALIDATION)


def test_reflections_overlap_and_only_the_best_child_is_validated(mesh):
    together, seen, steps = threading.Barrier(4, timeout=60), [], []

    def propose(candidate, reflective_dataset, components_to_update):
        seen.append(numbers_in(reflective_dataset))
        together.wait()
        return {"self": candidate["self"] + "!" * max(numbers_in(reflective_dataset))}

    class Steps:
        def on_iteration_end(self, event):
            steps.append(event["iteration"])

    best = compiled(mesh, propose, width=4, max_metric_calls=10 + 2 * 34, gepa_kwargs={"callbacks": [Steps()]})
    assert steps == [1, 2]
    assert sorted(number for batch in seen for number in batch) == list(range(24))  # no minibatch is shared
    assert len(best.detailed_results.candidates) == 3
    assert best.signature.instructions == "Go" + "!" * (max(map(max, seen[:4])) + max(map(max, seen[4:])))


def test_a_failed_reflection_does_not_repeat_the_others(mesh):
    calls = Counter()

    def propose(candidate, reflective_dataset, components_to_update):
        calls[0 in numbers_in(reflective_dataset)] += 1
        if 0 in numbers_in(reflective_dataset):
            raise RuntimeError("the model refused")
        return {"self": "Go on"}

    assert compiled(mesh, propose, width=12, max_metric_calls=58).signature.instructions == "Go on"
    assert calls[False] == 7


def test_the_last_step_is_narrowed_to_the_budget(mesh):
    best = compiled(
        mesh,
        lambda candidate, reflective_dataset, components_to_update: {"self": "Go on"},
        width=12,
        max_metric_calls=22,
    )
    assert best.detailed_results.total_metric_calls == 10 + 12 + 10


@pytest.mark.slow
def test_a_small_budget_buys_as_many_generations_as_in_dspy(mesh):
    def propose(candidate, reflective_dataset, components_to_update):
        return {"self": candidate["self"] + "!"}

    stock = dspy.GEPA(longer, instruction_proposer=propose, max_metric_calls=90).compile(
        Length(dspy.Signature("number -> length", "Go")), trainset=TRAIN, valset=VALIDATION
    )
    best = compiled(mesh, propose, max_metric_calls=90)
    assert best.signature.instructions == stock.signature.instructions == "Go!!!!!"


@pytest.mark.slow
def test_with_one_proposal_it_sends_the_prompts_of_dspy(mesh, model):
    def run(make, **options):
        model.asked.clear()
        lm = a_model(model).copy(cache=False)
        optimizer = make(metric=with_feedback, max_metric_calls=len(examples("dev")) + 1, reflection_lm=lm, **options)
        best = optimizer.compile(mesh.remote("two_steps"), trainset=examples("train"), valset=examples("dev"))
        return state(best), [prompt for prompt in model.asked if "Feedback" in prompt]

    stock = run(dspy.GEPA)
    assert stock[1]
    assert run(mesh.GEPA, width=1) == stock


@pytest.mark.parametrize(
    ("options", "warning"),
    [({"max_metric_calls": 10}, "no reflection"), ({"max_metric_calls": 11, "failure_score": 1}, "would win")],
)
def test_it_warns_of_settings_that_cannot_work(mesh, options, warning):
    with capture_logs() as logged:
        compiled(mesh, lambda candidate, reflective_dataset, components_to_update: {"self": "Go on"}, **options)
    assert sum(warning in one["event"] for one in logged) == 1


def test_an_invalid_width_is_rejected(mesh):
    with pytest.raises(InvalidInput, match="width"):
        mesh.GEPA(longer, auto="light", instruction_proposer=print, width=0)
