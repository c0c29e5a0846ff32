"""The evaluation observer against DSPy itself, and the title and scores of a named session."""

import json
import random
import sys
from contextlib import closing

import dspy
import pytest
from click.testing import CliRunner
from dspy.utils import DummyLM

from meshnode import runs
from meshnode.cli.runs.commands import runs as runs_command
from meshnode.integrations.dspy.journal import ForwardJournal
from meshnode.jobs.startup._meshnode_evaluations import EvaluationObserver
from meshnode.storage import open_runs

EXAMPLES = [dspy.Example(question="?", answer=answer).with_inputs("question") for answer in "aaab"]


def evaluate(instructions, examples=None):
    program = dspy.Predict(dspy.Signature("question -> answer", instructions))
    with dspy.context(lm=DummyLM([{"answer": "a"}] * 4), callbacks=[]):
        evaluator = dspy.Evaluate(devset=EXAMPLES, metric=lambda one, got: one.answer == got.answer, num_threads=1)
        return evaluator(program, devset=examples).score


@pytest.fixture
def observe():
    observers = []

    def attach(report):
        observers.append(EvaluationObserver(report))
        observers[-1].attach(dspy.Evaluate)

    yield attach
    for observer in observers:
        observer.detach(dspy.Evaluate)


def test_the_observer_reports_any_program_and_leaves_the_random_state(observe):
    def draw_after_evaluation():
        random.seed(0)
        evaluate("Answer.", EXAMPLES[:2])
        return random.random()

    evaluate("Loads what DSPy imports lazily.")
    lines, unobserved = [], draw_after_evaluation()
    observe(lines.append)
    assert draw_after_evaluation() == unobserved
    dspy.Evaluate(devset=EXAMPLES, metric=lambda *_: 0.5)(lambda question: question)
    with pytest.raises(ValueError, match="at least one"):
        evaluate("Answer.", [])
    reports = [(one["score"], one["examples"], one.get("instructions")) for one in map(json.loads, lines)]
    assert reports == [(100, 2, {"self": "Answer."}), (50, 4, None)]


def test_a_failing_report_is_invisible_to_the_script(observe, monkeypatch):
    warnings = []
    monkeypatch.setattr(dspy.utils.callback.logger, "warning", warnings.append)
    observe(lambda _: 1 / 0)
    assert (evaluate("Answer."), warnings) == (75, [])


def test_a_session_has_its_scripts_name_and_stores_each_evaluation_once(tmp_path, monkeypatch):
    url = f"sqlite:///{tmp_path}/runs.db"
    for script, prompts in (("tune.py", ["First."]), ("renamed.py", ["First.", "Second."])):
        monkeypatch.setattr(sys.modules["__main__"], "__file__", str(tmp_path / script), raising=False)
        journal = ForwardJournal("monday", url)
        for prompt in prompts:
            evaluate(prompt)
        journal.close(done=True)
        evaluate("Outside the session.")
    with runs.load("monday", runs=url) as run:
        assert (run.program, run.score, len(run.score_history().evaluations)) == ("tune.py", 75, 2)
    shown = CliRunner().invoke(runs_command, ["show", "monday", "--runs", url]).output
    assert "75.00, the best on 4 examples" in shown
    assert "Second." in shown


def test_an_untitled_session_of_an_earlier_release_resumes_and_shows_its_name(tmp_path):
    url = f"sqlite:///{tmp_path}/runs.db"
    with closing(open_runs(url)) as store:
        store.create_run("*", kind="dspy", run_id="monday")
    ForwardJournal("monday", url).close(done=True)
    [listed] = json.loads(CliRunner().invoke(runs_command, ["list", "--json", "--runs", url]).output)
    assert (listed["program"], listed["standing"]) == ("monday", "done")
