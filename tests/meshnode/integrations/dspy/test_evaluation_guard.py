"""While a mesh is open, DSPy scores neither an outage nor a used-up budget."""

import asyncio
import getpass
import time
import uuid
from contextlib import ExitStack

import dspy
import openai
import pytest
from msgspec.structs import replace

import meshnode
from consensus.machines.ledger import NANO, Rules
from meshnode.dspy import Optimize
from meshnode.evaluation import failures
from meshnode.integrations import dspy_provider
from meshnode.integrations.dspy_patches import metering, requests
from meshnode.models.routing import dispatch
from meshnode.programs.app import load_app
from tests.meshnode.integrations.dspy import catching_app
from tests.meshnode.integrations.dspy import vendor as vendor_module
from tests.meshnode.integrations.dspy.direct_requests import ordinary
from tests.meshnode.integrations.dspy.vendor import USD
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]

DEVSET = [dspy.Example(number=number).with_inputs("number") for number in range(12)]


class Asks(dspy.Module):
    """Calls a model, after `before(number)`. It is always right, unless it catches an error."""

    def __init__(self, lm, before=lambda number: None, catches=()):
        self.predict = dspy.Predict("number -> answer")
        self.ask = lambda number: (before(number), lm(str(number)))
        self.catches = catches

    def forward(self, number):
        try:
            self.ask(number)
        except self.catches:
            return dspy.Prediction(answer="unknown")
        return dspy.Prediction(answer="right")


def is_right(example, prediction, *_):
    return prediction.answer == "right"


def evaluate(program, threads=1):
    return dspy.Evaluate(devset=DEVSET, metric=is_right, num_threads=threads, max_errors=100)(program)


def failing(vendor, monkeypatch, attempts):
    """Return a `before` with which the vendor fails for this many attempts from example 5 on."""
    left = [attempts]

    def before(number):
        is_down = number >= 5 and left[0] > 0
        left[0] -= is_down
        monkeypatch.setattr(vendor, "status", 503 if is_down else 200)

    return before


@pytest.fixture(autouse=True)
def _quick(monkeypatch, shared_mesh):
    monkeypatch.setattr(failures, "FIRST_DELAY_S", 0.01)
    monkeypatch.setattr(failures, "MAX_DELAY_S", 0.01)


@pytest.mark.parametrize("catches", [(), dspy.LMError])
def test_a_passing_outage_is_waited_out(vendor, monkeypatch, catches):
    assert evaluate(Asks(ordinary(vendor, cache=False), failing(vendor, monkeypatch, 3), catches)).score == 100


def test_a_lasting_outage_leaves_no_score(shared_mesh, vendor, monkeypatch):
    monkeypatch.setattr(failures, "OUTAGE_WAIT_S", 0.05)
    program = Asks(ordinary(vendor, cache=False), failing(vendor, monkeypatch, 10**6))
    ours = shared_mesh.Evaluate(devset=DEVSET, metric=is_right, num_threads=1, keep=False)
    for run in (evaluate, ours):
        with pytest.raises(meshnode.MeshError, match="no score, because a server") as raised:
            run(program)
        assert raised.value.reason == "outage"
    assert (ours.partial.score, len(ours.partial.results)) == (100, 5)


def test_a_failure_of_the_program_is_scored_as_usual(vendor, monkeypatch):
    def before(number):
        monkeypatch.setattr(vendor, "status", 400 if number < 3 else 200)

    assert evaluate(Asks(ordinary(vendor, cache=False), before)).score == 75


def test_an_evaluation_raises_at_its_sessions_budget_which_a_rerun_keeps(shared_mesh, vendor, tmp_path):
    program = Asks(ordinary(vendor, cache=False))
    names = {"run": uuid.uuid4().hex, "runs": f"sqlite:///{tmp_path}/runs.db"}
    for budget_usd in (3.5 * USD, None):
        with shared_mesh.session(budget_usd=budget_usd, **names) as session, pytest.raises(meshnode.BudgetUsedUp):
            evaluate(program)
        assert session.is_over_budget
    assert len(vendor.take()) <= 4
    with shared_mesh.session(budget_usd=1, **names):
        assert evaluate(program).score == 100


def test_gepa_ends_although_it_catches_its_programs_errors(shared_mesh, vendor, monkeypatch):
    monkeypatch.setattr(failures, "OUTAGE_WAIT_S", 0.05)
    lm = ordinary(vendor, cache=False)
    gepa = shared_mesh.GEPA(
        metric=lambda gold, pred, trace, pred_name, pred_trace: 0.5,
        max_metric_calls=60,
        reflection_lm=lm,
        num_threads=1,
    )
    calls = iter(range(10**6))

    def before(_):  # after the base's scores, when GEPA captures traces
        monkeypatch.setattr(vendor, "status", 200 if next(calls) < len(DEVSET) else 503)

    with pytest.raises(meshnode.MeshError, match="no score"):
        gepa.compile(Asks(lm, before), trainset=DEVSET)


class Predicts(Asks):
    """Leaves a trace, also of its fallback."""

    def forward(self, number):
        prediction = super().forward(number)
        dspy.settings.trace.append((self.predict, {"number": number}, prediction))
        return prediction


@pytest.mark.parametrize("is_ours", [False, True])
def test_a_bootstrap_takes_no_demo_from_an_outage(shared_mesh, vendor, monkeypatch, is_ours):
    def compiled(attempts):
        options = {"max_bootstrapped_demos": 8, "max_labeled_demos": 0}
        search = shared_mesh.BootstrapFewShot(window=1, **options) if is_ours else dspy.BootstrapFewShot(**options)
        program = Predicts(ordinary(vendor, cache=False), failing(vendor, monkeypatch, attempts), dspy.LMError)
        return search.compile(program, trainset=DEVSET)

    assert [(one.number, one.answer) for one in compiled(3).predict.demos] == [(n, "right") for n in range(8)]
    monkeypatch.setattr(failures, "OUTAGE_WAIT_S", 0.05)
    with pytest.raises(meshnode.MeshError, match="no score"):
        compiled(10**6)


class CallsSdk(Asks):
    def forward(self, number):
        return dspy.Prediction(answer=openai.OpenAI.__name__)


def test_a_users_budget_covers_a_plain_module_or_refuses_it(vendor):
    lm = ordinary(vendor, cache=False)
    in_threads = Asks(lambda text: dspy.Parallel(num_threads=2)([(lm, (text,))]))
    runs = (
        evaluate,
        lambda program: Optimize(is_right, max_trials=1).compile(program, trainset=DEVSET),
        lambda program: dspy.BootstrapFewShot(metric=is_right).compile(student=program, trainset=DEVSET),
    )
    with meshnode.connect(seeds=(), role="node") as mesh:
        assert evaluate(CallsSdk(lm)).score == 0
        mesh._run(mesh._node.models.limits.set("user *", Rules(money=round(2.5 * USD * NANO))))
        mesh._run(mesh._node.mesh.state.barrier("linearizable"))
        for run in runs:
            with pytest.raises(meshnode.InvalidInput, match="cannot cover requests sent with the openai library"):
                run(CallsSdk(lm))
            with pytest.raises(meshnode.BudgetUsedUp):
                run(Asks(lm))
        with pytest.raises(meshnode.BudgetUsedUp):
            evaluate(in_threads)
    assert len(vendor.take()) <= 3
    with pytest.raises(meshnode.InvalidInput, match="cannot cover"):
        Optimize(is_right, budget_usd=1).compile(CallsSdk(lm), trainset=DEVSET)


def test_only_evaluations_count_for_the_user(vendor):
    users = []
    program = Asks(lambda _: users.append(dspy_provider.current_origin().user))
    program(number=0)
    evaluate(program, threads=2)
    assert users == ["", *[getpass.getuser()] * len(DEVSET)]


@pytest.mark.parametrize("kind", ["BootstrapFewShot", "Optimize"])
def test_a_search_counts_for_the_user(shared_mesh, kind):
    users = set()
    program = Asks(lambda _: users.add(dspy_provider.current_origin().user))
    search = Optimize(is_right, max_trials=1) if kind == "Optimize" else shared_mesh.BootstrapFewShot(metric=is_right)
    search.compile(program, trainset=DEVSET)
    assert users == {getpass.getuser()}


@pytest.mark.slow
def test_a_remote_program_that_catches_an_outage_is_neither_scored_nor_stored(
    shared_mesh, vendor, monkeypatch, tmp_path
):
    monkeypatch.setattr(failures, "OUTAGE_WAIT_S", 0.5)
    monkeypatch.setenv("GUARD_VENDOR", vendor.base)
    app = load_app("tests.meshnode.integrations.dspy.catching_app:app")
    names = {"run": "caught", "runs": f"sqlite:///{tmp_path}/runs.db"}
    with (
        meshnode.connect(app=app, seeds=(), role="node") as host,
        meshnode.connect(host.members()[0].address, app=app) as mesh,
    ):
        wait_until(lambda: any("catches" in one.programs and one.slots for one in mesh.members()), "the program")
        program = mesh.remote("catches")
        monkeypatch.setattr(vendor, "status", 503)
        with pytest.raises(meshnode.MeshError, match="no score"), mesh.session(**names):
            evaluate(program)
        with pytest.raises(meshnode.MeshError, match="no score"):
            mesh.evaluate("catches", DEVSET[:2], metric=is_right)
        with pytest.raises(meshnode.MeshError, match="no score"):
            mesh.evaluate("catches", DEVSET[:2], metric=lambda _, found: {"right": 1}[found.answer])
        monkeypatch.setattr(vendor, "status", 401)
        with pytest.raises(meshnode.MeshError, match="no score"):
            Optimize(is_right, max_trials=1).compile(program, trainset=DEVSET)
        monkeypatch.setattr(vendor, "status", 200)
        with mesh.session(**names):
            assert evaluate(program).score == 100
        assert "here" not in mesh.dspy_statistics()


@pytest.mark.slow
@pytest.mark.parametrize("place", ["here", "mesh"])
def test_a_timeout_is_scored_only_if_no_model_has_hung(place, vendor, monkeypatch):
    monkeypatch.setenv("GUARD_VENDOR", vendor.base)
    hanging = iter([True])
    respond = vendor_module._respond

    def hang_once(*arguments):
        if next(hanging, False):
            time.sleep(2 * catching_app.TIMEOUT_S)
        return respond(*arguments)

    app = load_app("tests.meshnode.integrations.dspy.catching_app:app")
    with ExitStack() as stack:
        mesh = stack.enter_context(meshnode.connect(app=app, seeds=(), role="node", workers=int(place == "mesh")))
        if place == "mesh":
            mesh = stack.enter_context(meshnode.connect(mesh.members()[0].address, app=app))
            wait_until(lambda: any("limited" in one.programs and one.slots for one in mesh.members()), "the program")
        program = mesh.remote("limited")
        dspy.Evaluate(devset=DEVSET[:1], metric=is_right)(program)  # the first request loads libraries
        monkeypatch.setattr(vendor_module, "_respond", hang_once)
        devset = [DEVSET[0], dspy.Example(number=catching_app.STUCK).with_inputs("number")]
        scored = dspy.Evaluate(devset=devset, metric=is_right, num_threads=1)(program)
        assert [score for _, _, score in scored.results] == [True, 0]
        assert mesh.dspy_statistics()[place] == 4


@pytest.mark.parametrize("total_s", [0.01, 1.0], ids=["the server's response", "the gateway's refusal"])
def test_an_evaluation_ends_after_the_gateways_one_wait_for_a_busy_server(vendor, monkeypatch, total_s):
    monkeypatch.setattr(failures, "OUTAGE_WAIT_S", 0.1)
    monkeypatch.setattr(metering, "LONG_WAIT_S", 0.1)
    monkeypatch.setattr(vendor, "status", 503)
    waits = []
    wait = dispatch.request_with_retry

    async def short_wait(call, choose, policy, *more):
        waits.append(call)
        await asyncio.sleep(0.5)
        return await wait(call, choose, replace(policy, total_s=total_s, longest_pause_s=0.1), *more)

    monkeypatch.setattr(dispatch, "request_with_retry", short_wait)
    models = {"busy": {"base": vendor.base}}
    with meshnode.connect(seeds=(), models=models), pytest.raises(meshnode.MeshError, match="no score"):
        evaluate(Asks(dspy.LM("mesh/busy", cache=False)))
    assert len(waits) == 1


def test_a_judge_that_hides_an_outage_is_not_scored(vendor, monkeypatch):
    monkeypatch.setattr(vendor, "status", 401)
    lm = ordinary(vendor, cache=False)

    def judge(*_):
        try:
            return bool(lm("Right?"))
        except dspy.LMError:
            return False

    app = meshnode.App()
    app.program("echo")(lambda: lambda inputs: inputs)
    app.metric("judge")(judge)
    with meshnode.connect(app=app, seeds=()) as mesh:
        for metric in (judge, "judge"):
            with pytest.raises(meshnode.MeshError, match="no score"):
                mesh.evaluate("echo", [{"n": 1}], metric=metric)
    with pytest.raises(meshnode.MeshError, match="no score"):
        Optimize(judge, max_trials=1).compile(Asks(str), trainset=DEVSET)


@pytest.mark.parametrize("kind", ["GEPA", "COPRO"])
def test_a_search_ends_if_its_own_model_is_down_and_charges_its_user(vendor, monkeypatch, kind):
    monkeypatch.setattr(failures, "OUTAGE_WAIT_S", 0.05)
    monkeypatch.setattr(vendor, "status", 401)
    lm = ordinary(vendor, cache=False)
    users = set()
    monkeypatch.setattr(requests, "refuse_unmetered", lambda _: users.add(dspy_provider.current_origin().user))
    if kind == "GEPA":
        search = dspy.GEPA(lambda a, b, c=None, d=None, e=None: 0.5, max_metric_calls=60, reflection_lm=lm)
        options = {}
    else:
        search = dspy.COPRO(prompt_model=lm, metric=is_right, breadth=2, depth=1)
        options = {"eval_kwargs": {}}
    with pytest.raises(meshnode.MeshError, match="no score"):
        search.compile(Predicts(str), trainset=DEVSET, **options)
    assert users == {getpass.getuser()}


def test_the_judge_of_a_function_counts_against_the_budget(vendor):
    app = meshnode.App()
    app.program("echo")(lambda: lambda inputs: inputs)
    lm = ordinary(vendor, cache=False)
    with meshnode.connect(app=app, seeds=()) as mesh, pytest.raises(meshnode.BudgetUsedUp):
        mesh.evaluate("echo", [{"n": n} for n in range(20)], metric=lambda *_: bool(lm("Right?")), budget_usd=3.5 * USD)
    assert len(vendor.take()) < 20
