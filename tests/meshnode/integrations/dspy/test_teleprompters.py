"""`meshnode.dspy` optimizes a script's own module, against a model behind HTTP and without a node."""

import json
import re
import sys
from collections import Counter
from contextlib import suppress

import dspy
import pytest

import meshnode
from meshnode.dspy import GEPA, Optimize, load
from meshnode.errors import InvalidInput, MeshError
from meshnode.jobs.startup._meshnode_evaluations import FILE
from meshnode.runs.score_history import ScoreRecorder
from tests.meshnode.integrations.dspy.ticket_router import Router

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::Warning")]


@pytest.fixture
def router():
    server = Router()
    with dspy.context(lm=server.lm("gpt-4o-mini")):
        yield server
    server.close()


def tickets(first, last):
    return [
        dspy.Example(ticket=f"{number} on topic{number % 4}", team=f"team{number % 4}").with_inputs("ticket")
        for number in range(first, last)
    ]


def routed(example, prediction, trace=None, pred_name=None, pred_trace=None):
    return example.team == prediction.team


DATA = {"trainset": tickets(0, 12), "valset": tickets(12, 20), "testset": tickets(20, 28)}
SMALL = {"max_trials": 5, "max_demos": 4}


def test_it_finds_the_cheapest_model_on_target_and_reports_to_its_job(router, tmp_path, monkeypatch):
    (reports := tmp_path / "reports").touch()
    monkeypatch.setenv(FILE, str(reports))
    student, lms = dspy.Predict("ticket -> team"), [router.lm("gpt-4o"), router.lm("gpt-4o-mini")]
    best = Optimize(routed, lms=lms, target=85, **SMALL).compile(student, **DATA)
    assert (best.lm, len(best.demos), student.demos, student.lm) == (lms[1], 4, [], None)
    assert (best.report.score, best.report.meets_target) == (100, True)
    assert 0 < best.report.usd_per_1000 < 0.4
    best.save(tmp_path / "best.json")
    student.load(tmp_path / "best.json")
    assert (student.lm.model, len(student.demos)) == ("openai/gpt-4o-mini", 4)
    (recorder := ScoreRecorder(None)).add(reports.read_bytes().splitlines(), str)
    summary = recorder.history.summary()
    assert summary["score"] == 100
    assert summary["report"]["held-out score"] in str(best.report)


def test_its_requests_do_not_depend_on_timing(router):
    sent = []
    for threads in (1, 16):
        router.bodies.clear()
        Optimize(routed, num_threads=threads, **SMALL).compile(dspy.Predict("ticket -> team"), trainset=tickets(0, 48))
        sent.append(Counter(json.dumps(body["messages"]) for body in router.bodies))
    assert sent[0] == sent[1]


@pytest.mark.parametrize("factor", [1, -1], ids=["grades", "errors"])
def test_it_reflects_with_dspys_proposer_on_any_scale(router, factor):
    def graded(example, prediction):
        return (5 if factor > 0 else -1) if routed(example, prediction) else (1 if factor > 0 else -9)

    optimizer = Optimize(graded, reflection_lm=router.lm("writer"), max_demos=0, max_trials=2)
    best = optimizer.compile(dspy.Predict("ticket -> team"), **DATA)
    assert best.signature.instructions == "topic0 topic1 topic2 topic3"
    assert best.report.held_out.established
    assert any("The expected outputs are" in str(body) for body in router.bodies if body["model"] == "writer")


def test_a_cut_off_reflection_is_never_an_instruction(router):
    router.finish_reason, student = "length", dspy.Predict("ticket -> team")
    with pytest.raises(MeshError, match="max_tokens"):
        Optimize(routed, reflection_lm=router.lm("writer"), max_demos=0).compile(student, **DATA)
    best = GEPA(routed, reflection_lm=router.lm("writer"), max_metric_calls=12).compile(student, **DATA)
    assert best.signature.instructions == student.signature.instructions


@pytest.mark.parametrize("kind", [Optimize, GEPA])
def test_the_base_is_returned_if_it_tests_better(router, kind):
    test = [one.copy(team="unknown").with_inputs("ticket") for one in DATA["testset"]]
    options = SMALL if kind is Optimize else {"reflection_lm": router.lm("writer"), "max_metric_calls": 12}
    student = dspy.Predict("ticket -> team")
    best = kind(routed, **options).compile(student, **DATA | {"testset": test})
    assert (best.report.kept_base, best.report.score, best.report.held_out.score) == (True, 100, 0)
    assert best.dump_state() == student.dump_state()


def test_the_budget_ends_the_search(router):
    best = Optimize(routed, budget_usd=0.005, max_demos=3).compile(dspy.Predict("ticket -> team"), **DATA)
    assert not best.report.complete
    assert best.report.spent_usd < 0.005 + 8 * 0.0003, "only the requests in flight exceed it"


@pytest.mark.parametrize("budget_usd", [0.0005, 0.001, 0.002])
def test_a_small_budget_is_exceeded_by_at_most_one_run(router, budget_usd):
    optimizer = Optimize(routed, budget_usd=budget_usd, **SMALL)
    with suppress(meshnode.BudgetUsedUp):
        optimizer.compile(dspy.Predict("ticket -> team"), trainset=tickets(0, 400))
    costs = [(100 * len(one["messages"]) * 0.15 + 5 * 0.6) / 1e6 for one in router.bodies]
    assert sum(costs) <= budget_usd + 2 * max(costs), "DSPy may repeat a request with its JSON adapter"


def test_the_budget_counts_the_service_tier(router):
    with dspy.context(lm=router.lm("gpt-4o").copy(service_tier="priority")):
        best = Optimize(routed, budget_usd=0.1, max_demos=3).compile(dspy.Predict("ticket -> team"), **DATA)
    bill = sum(1.7 * (100 * len(one["messages"]) * 2.5 + 5 * 10) / 1e6 for one in router.bodies)
    assert best.report.spent_usd == pytest.approx(bill)


def test_examples_without_inputs_are_rejected(router):
    with pytest.raises(InvalidInput, match="no option 'budget'; give max_trials for trials, or budget_usd"):
        Optimize(routed, budget=5)
    with pytest.raises(InvalidInput, match=r"trainset\[0\].*with_inputs"):
        Optimize(routed).compile(dspy.Predict("ticket -> team"), trainset=[dspy.Example(ticket="a")])
    assert not router.bodies


class Checked(dspy.Module):
    def __init__(self):
        self.draft, self.check = dspy.Predict("ticket -> team"), dspy.Predict("draft, ticket -> team")

    def forward(self, ticket):
        return self.check(draft=self.draft(ticket=ticket).team, ticket=ticket)


@pytest.mark.parametrize("build", [Checked, lambda: dspy.Predict("ticket -> team")])
def test_a_retrieving_result_saves_loads_promotes_and_runs_remotely(router, tmp_path, build):
    best = Optimize(routed, retrieve=True, max_demos=1, max_trials=4).compile(build(), **DATA)
    assert (best.report.score, best.report.retrieves) == (100, True)
    assert re.search(r"nearest examples  100.00 .* per 1,000 calls\n.*prompt caches", str(best.report))
    best.save(file := tmp_path / "best.json")
    with pytest.raises(KeyError):
        build().load(file)
    app, rows = meshnode.App(), [one.toDict() for one in DATA["testset"]]
    app.program("route")(lambda: build())
    app.lm(lambda: router.lm("gpt-4o-mini"))
    app.metric("same")(lambda example, prediction: example["team"] == prediction["team"])
    with meshnode.connect(app=app) as mesh:
        for program in (best.deepcopy(), load(build(), file), mesh.remote("route", best), mesh.remote("route", file)):
            assert all(routed(one, program(ticket=one.ticket)) for one in DATA["testset"])
        assert mesh.evaluate("route", rows, metric="same", state=best).score == 100
        mesh.programs.promote("route", file)
        assert mesh.evaluate("route", rows, metric="same").score == 100
        assert mesh.optimize("route", rows, metric="same", max_trials=2).trials[1].failed == 0


def test_a_budget_that_ends_before_the_test_is_named_as_the_cause(router):
    student = dspy.Predict("ticket -> team")
    first_pass = Optimize(routed, max_trials=1).compile(student, **DATA | {"testset": None}).report
    best = Optimize(routed, budget_usd=0.999 * first_pass.spent_usd).compile(student, **DATA)
    assert "none; the budget ran out" in str(best.report)
    with pytest.raises(meshnode.BudgetUsedUp, match="one pass of the unchanged program"):
        Optimize(routed, budget_usd=0.0001).compile(student, trainset=tickets(0, 200))


def test_only_reflection_needs_a_recent_gepa(router, monkeypatch):
    monkeypatch.delitem(sys.modules, "meshnode.optimization.reflective.adapter", raising=False)
    monkeypatch.setitem(sys.modules, "gepa.proposer.reflective_mutation.reflection_lm", None)
    assert Optimize(routed, **SMALL).compile(dspy.Predict("ticket -> team"), **DATA).report.score == 100
    router.bodies.clear()
    with pytest.raises(meshnode.ConfigError, match="reflection needs gepa"):
        Optimize(routed, reflection_lm=router.lm("writer")).compile(dspy.Predict("ticket -> team"), **DATA)
    assert not router.bodies


@pytest.mark.parametrize("extra", ["retrieve", "lms", "reflection_lm", "judge"])
def test_a_budget_gives_a_tested_result_on_any_number_of_examples(router, extra):
    def judged(example, prediction):
        router.lm("gpt-4o")("Is it about topic0?")
        return routed(example, prediction)

    options = {
        "retrieve": {"retrieve": True},
        "lms": {"lms": [router.lm("gpt-4o-mini"), router.lm("gpt-4o")], "budget_usd": 0.2},
        "reflection_lm": {"reflection_lm": router.lm("writer"), "max_demos": 0},
        "judge": {"metric": judged, "budget_usd": 0.05},
    }[extra]
    optimizer = Optimize(**{"metric": routed, "budget_usd": 0.01, **SMALL, **options})
    report = optimizer.compile(dspy.Predict("ticket -> team"), trainset=tickets(0, 4000)).report
    assert (report.score, report.held_out.established) == (100, True)


class Reporting(dspy.Module):
    def __init__(self):
        self.report = dspy.Predict("ticket -> team")

    def forward(self, ticket):
        return self.report(ticket=ticket)


@pytest.mark.parametrize("kind", [Optimize, GEPA])
def test_a_programs_own_report_stays(router, kind):
    options = SMALL if kind is Optimize else {"reflection_lm": router.lm("writer"), "max_metric_calls": 12}
    best = kind(routed, **options).compile(Reporting(), **DATA)
    assert (best(ticket="on topic1").team, best.mesh_report.score) == ("team1", 100)


def test_a_second_search_replaces_the_report(router):
    first = Optimize(routed, max_trials=1).compile(dspy.Predict("ticket -> team"), **DATA)
    assert (first.report.score, Optimize(routed, **SMALL).compile(first, **DATA).report.score) == (0, 100)


class Indirect(dspy.Module):
    """Like ReAct, it has no predictor that outputs the examples' label."""

    def __init__(self):
        self.step = dspy.Predict("ticket -> team")

    def forward(self, ticket):
        return dspy.Prediction(desk=self.step(ticket=ticket).team)


def test_labeled_demos_that_no_prompt_would_show_are_not_tried(router):
    data = [dspy.Example(ticket=one.ticket, desk=one.team).with_inputs("ticket") for one in tickets(0, 80)]
    optimizer = Optimize(lambda example, prediction: example.desk == prediction.desk, retrieve=True, max_trials=2)
    assert [one["note"] for one in optimizer.compile(Indirect(), trainset=data).report.trials] == ["base", "teacher"]


def test_it_chooses_the_number_of_demos_with_requests_that_a_job_can_replay(router, tmp_path):
    sent = []
    for threads in (1, 16):
        router.bodies.clear()
        optimizer = Optimize(routed, max_demos="auto", num_threads=threads)
        best = optimizer.compile(dspy.Predict("ticket -> team"), trainset=tickets(0, 160))
        sent.append(Counter(json.dumps(body["messages"]) for body in router.bodies))
    assert sent[0] == sent[1]
    assert re.search(r"\n64 demos +100.00 on \d+ scoring examples; .* per 1,000 calls", str(best.report))
    best.save(tmp_path / "best.json")
    (plain := dspy.Predict("ticket -> team")).load(tmp_path / "best.json")
    assert (len(plain.demos), best.report.score) == (len(best.demos), 100)
    assert 4 <= len(best.demos) <= 16


def test_a_teacher_writes_the_list_if_no_prompt_would_show_labeled_demos(router):
    data = [dspy.Example(ticket=one.ticket, desk=one.team).with_inputs("ticket") for one in tickets(0, 60)]
    optimizer = Optimize(lambda example, prediction: example.desk == prediction.desk, max_demos="auto")
    with dspy.context(lm=router.lm("gpt-4o")):
        _, teacher, longest, *_ = optimizer.compile(Indirect(), trainset=data).report.trials
    assert longest["demos"] == teacher["collected"] > 16
    assert max(len(body["messages"]) for body in router.bodies) == 2 + 2 * longest["demos"]
    assert optimizer.compile(Indirect(), trainset=data[:10]).step.demos == [], "it solves none"


def test_reflections_follow_the_choice_of_the_number_of_demos(router):
    optimizer = Optimize(routed, max_demos="auto", reflection_lm=router.lm("writer"), max_trials=3)
    best = optimizer.compile(dspy.Predict("ticket -> team"), **DATA | {"trainset": tickets(0, 4)})
    assert [one["note"] for one in best.report.trials] == ["base", "2 demos", "reflected"]
    assert (len(best.demos), best.report.score) == (2, 100)


@pytest.mark.parametrize(("writer", "most"), [(None, 300), ("writer", 400)])
def test_a_metric_that_is_always_0_stops_the_search_with_the_scripts_own_example(router, writer, most):
    scores = []

    def mistaken(example, prediction):
        scores.append(example.team == prediction)
        return scores[-1]

    optimizer = Optimize(mistaken, reflection_lm=writer and router.lm(writer))
    with pytest.raises(
        MeshError, match=r'\{"ticket": "[^"]+", "team": "team\d"\} got the prediction \{"team": "\w+"\}'
    ):
        optimizer.compile(dspy.Predict("ticket -> team"), trainset=tickets(0, 120))
    assert len(scores) < most
