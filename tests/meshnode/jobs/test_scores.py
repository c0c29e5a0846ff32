"""A job's score is its script's own, or none."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnode import runs
from meshnode.errors import InvalidInput
from meshnode.jobs.request import package
from meshnode.jobs.score_file import read_score
from meshnode.jobs.startup._meshnode_evaluations import EvaluationObserver
from meshnode.runs.score_history import ScoreRecorder
from meshnode.shipping.project import Project, scan_project
from tests.meshnode.shipping.wheels import write_files


@pytest.mark.parametrize(
    ("evaluations", "score"),
    [
        ([(90, 9, True), (20, 9, True)], None),
        ([(30, 9, False), (90, 9, True)], None),  # only the baseline is the script's
        ([(90, 9, True), (70, 9, False)], 70),
        ([(30, 9, False), (70, 9, False)], 70),
        ([(90, 9, False), (20, 9, False)], None),  # the script's own search
        ([(90, 9, None), (100, 3, None)], None),  # stored by an earlier release
        ([(70, 9, None)], 70),
    ],
)
def test_a_discarded_candidate_is_never_the_score(evaluations, score):
    recorder, fields = ScoreRecorder(None), ("score", "examples", "is_candidate")
    reports = (dict(zip(fields, one, strict=True), at=at) for at, one in enumerate(evaluations))
    recorder.add([json.dumps(one).encode() for one in reports], str)
    assert recorder.history.final_score()[0] == recorder.history.job_summary().get("score") == score


def test_an_optimizers_evaluations_are_marked_also_in_its_threads():
    from dspy.teleprompt import Teleprompter

    observer = EvaluationObserver((reports := []).append)

    def evaluate():
        observer.on_evaluate_start("", None, {"devset": [1]})
        observer.on_evaluate_end("", 50.0)

    class Search(Teleprompter):
        def compile(self):
            evaluate()
            with ThreadPoolExecutor() as pool:
                pool.submit(evaluate).result()

    Search().compile()
    evaluate()
    assert [json.loads(one)["is_candidate"] for one in reports] == [True, True, False]


COLLECTING_WHILE_THREADS_START = """
import faulthandler, gc, threading, time
from meshnode.jobs.startup._meshnode_evaluations import _is_optimizing

class Connection:
    def __init__(self):
        self.cycle = self

    def __del__(self):
        time.sleep(0.001)  # releases the GIL, as closing a socket does

def ask():
    for allocations in range(200):
        gc.collect(0)
        Connection()
        gc.set_threshold(1 + allocations % 20)
        assert not _is_optimizing()

faulthandler.dump_traceback_later(60, exit=True)
askers = [threading.Thread(target=ask) for _ in range(2)]
for asker in askers:
    asker.start()
while any(asker.is_alive() for asker in askers):
    other = threading.Thread()
    other.start()
    other.join()
assert gc.isenabled()
"""


def test_looking_for_an_optimizer_does_not_deadlock_with_the_garbage_collector():
    done = subprocess.run([sys.executable, "-c", COLLECTING_WHILE_THREADS_START], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.parametrize(
    ("text", "field", "outcome"),
    [
        ('{"a": {"gpt-4.1": [1, 0.5]}}', "a.gpt-4.1.-1", 0.5),
        ('{"a": 1}\n{"a": 0}\n', "a", 0),
        ('{"a": 1}', "b", "no field b"),
        ('{"a": [{"f1": 0.5}], "n": 9, "s": "", "\\n": 1}', "f1", r"no field f1 \(its numbers include n, a.-1.f1\)"),
        ('{"a": [1]}', "a.3", "no field"),
        *((f'{{"a": {value}}}', "a", "not a finite number") for value in ("true", "NaN", '"1"', "null", "9" * 400)),
        *((text, "a", "neither JSON") for text in ("", "a,b", '[\n{"a": 1}')),
    ],
)
def test_a_score_is_a_number_in_a_json_file(tmp_path, text, field, outcome):
    arguments = f"s.json:{field}", write_files(tmp_path, {"s.json": text}), "", Project([])
    if isinstance(outcome, str):
        with pytest.raises(InvalidInput, match=outcome):
            read_score(*arguments)
    else:
        assert read_score(*arguments) == outcome


def test_a_submitted_file_or_a_malformed_option_gives_no_score(tmp_path):
    project, _ = scan_project(write_files(tmp_path, {"s.json": '{"a": 1}'}))
    with pytest.raises(InvalidInput, match="did not write it"):
        read_score("s.json:a", tmp_path, "", project)
    with pytest.raises(InvalidInput, match="is not a score"):
        package(["true"], tmp_path, {"score": "s.json"})


async def test_a_sweep_shows_the_supplied_score_or_why_there_is_none(lab):
    node, command = await lab.start("host"), ["sh", "-c", "echo '{\"a\": 0.25}' > 1.json # {n}"]
    sweep = await node.jobs.sweep(command, each={"n": [1, 2]}, folder=lab.folder / "project", score="{n}.json:a")
    first, second = (await sweep.wait()).members
    assert (first.score, first.score_from, (await sweep.jobs[0].progress()).score) == (0.25, "1.json:a", 0.25)
    assert (second.status, second.score) == ("done", None)
    assert "no score: the job wrote no file 2.json" in second.reason


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_a_baseline_is_not_the_score_of_the_program_that_an_optimizer_returns(lab):
    script = """
import dspy, sys
program, rows = dspy.Predict("a -> b"), [dspy.Example(a="1", b="2").with_inputs("a")]
evaluate = dspy.Evaluate(devset=rows, metric=lambda *_: 1)
evaluate(lambda a: dspy.Prediction(b=a))
dspy.LabeledFewShot().compile(program, trainset=rows)
if sys.argv[1] != "once":
    evaluate(lambda a: dspy.Prediction(b=a))
sys.exit(sys.argv[1] == "crash")
"""
    node, folder = await lab.start("host"), write_files(lab.folder / "project", {"job.py": script})
    sweep = await node.jobs.sweep(["job.py", "{n}"], each={"n": ["once", "again", "crash"]}, folder=folder)
    scores = [(one.status, one.score) for one in (await sweep.wait()).members]
    assert scores == [("done", None), ("done", 100), ("failed", None)]
    assert (await sweep.jobs[2].progress()).score is None


COMPARISON = """
import dspy
from dspy.utils import DummyLM

class Pipeline(dspy.Module):
    def __init__(self, step):
        self.step = step
    def forward(self, a):
        return self.step(a=a)

dspy.configure(lm=DummyLM({"": {"b": "2"}}))
original, rows = dspy.Predict("a -> b"), [dspy.Example(a="1", b="2").with_inputs("a")]
tuned = dspy.BootstrapFewShot(metric=lambda *_: 1).compile(original, trainset=rows)
tuned.save("best.json")
(loaded := dspy.Predict("a -> b")).load("best.json")
for program in (original, tuned, loaded, Pipeline(tuned), dspy.Predict(dspy.Signature("a -> b", "Count."))):
    dspy.Evaluate(devset=rows, metric=lambda *_: 1)(program)
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_a_baseline_that_is_evaluated_after_the_optimizer_is_not_the_score(lab):
    node = await lab.start("host")
    await (job := await lab.submit(node, COMPARISON)).wait()
    assert (await job.progress()).score == 100
    with runs.load(job.id, runs=node.detached.store.url) as run:
        history = run.score_history()
    assert [one.is_baseline for one in history.evaluations] == [True, False, False, False, True]
    assert history.final_score() == (100, "optimized program (n=1)")
