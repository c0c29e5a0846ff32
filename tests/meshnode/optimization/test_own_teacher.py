"""A user's teacher and tuned program with real DSPy, through Python, DSPy's own arguments and the command line."""

import inspect
import json

import httpx
import pytest

import meshnode
from meshnode.core.host.node_registry import registered
from meshnode.optimization.estimate import estimate_optimization
from meshnode.optimization.request import optimization_request
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.optimization.multi_hop import questions
from tests.meshnode.optimization.student import PRICES, Vendor, app, same, student, tuned

pytestmark = [pytest.mark.xdist_group("own teacher"), pytest.mark.filterwarnings("ignore::Warning")]

TRAIN = questions(0, 12)
VAL = questions(12, 18)
TEST = questions(18, 32)
both_optimizers = pytest.mark.parametrize("optimizer", ["Optimize", "DemoConsensus"], indirect=True)


@pytest.fixture(scope="module")
def server():
    started = Vendor()
    yield started
    started.close()


@pytest.fixture
def vendor(server):
    server.bill.clear()
    return server


def models_at(server):
    return {name: {"base": server.base, "price_input": usd, "price_output": usd} for name, usd in PRICES.items()}


@pytest.fixture(scope="module")
def mesh(server):
    absent = {name: {"base": server.base} for name in ("status-400", "status-404")}
    with meshnode.connect(app=app, models=models_at(server) | absent) as connected:
        yield connected


@pytest.fixture
def lm(vendor):
    import dspy

    return lambda name: dspy.LM(f"openai/{name}", api_base=vendor.base, api_key="none", model_type="chat", cache=False)


@pytest.fixture
def dspy(lm):
    import dspy

    with dspy.context(lm=lm("small")):
        yield dspy


def as_examples(dspy, rows):
    return [dspy.Example(row).with_inputs("question") for row in rows]


@pytest.fixture
def optimizer(request, mesh, dspy):
    """Return a function that compiles a program with the arguments of DSPy's constructor and of its `compile`."""
    from meshnode.dspy import Optimize

    def run(program=None, to_compile=None, **arguments):
        program = program or student()
        arguments = {"max_bootstrapped_demos": 1, "max_labeled_demos": 3, "num_candidate_programs": 0} | arguments
        given = {"trainset": as_examples(dspy, TRAIN), "valset": as_examples(dspy, VAL)} | (to_compile or {})
        if request.param == "Optimize":
            return Optimize(same, **arguments).compile(program, **given)
        return mesh.local(mesh.DemoConsensus(same, **arguments).compile(mesh.remote("student", program), **given))

    return run


def hints(program):
    return [demo.get("hint") for demo in program.demos]


@both_optimizers
def test_it_matches_dspy_for_no_larger_bill(optimizer, dspy, lm, vendor):
    arguments = {"teacher_settings": {"lm": lm("big")}, "max_bootstrapped_demos": 2, "max_labeled_demos": 4}
    arguments["num_candidate_programs"] = 4
    ours = optimizer(**arguments)
    our_usd = vendor.usd
    assert hints(ours) == ["wise", "wise", None, None][: len(ours.demos)]  # a tie may go to fewer demos
    assert (ours.lm, vendor.calls("big")) == (None, 5)
    search = dspy.BootstrapFewShotWithRandomSearch(same, **arguments)
    theirs = search.compile(student(), trainset=as_examples(dspy, TRAIN), valset=as_examples(dspy, VAL))
    assert our_usd <= vendor.usd - our_usd
    evaluate = dspy.Evaluate(devset=as_examples(dspy, TEST[:4]), metric=same)
    assert evaluate(ours).score == evaluate(theirs).score == 100


@both_optimizers
def test_each_argument_of_dspy_has_an_effect_or_is_refused_with_a_remedy(optimizer, dspy, lm, vendor):
    wise = student()
    wise.signature = wise.signature.with_instructions("Be wise.")
    values = {
        "teacher_settings": {"lm": lm("big")},
        "max_bootstrapped_demos": 0,
        "max_labeled_demos": 0,
        "max_rounds": 2,
        "num_candidate_programs": 8,
        "num_threads": 0,
        "max_errors": 1,
        "stop_at_score": 90,
        "metric_threshold": 2,
        "teacher": wise,
        "valset": as_examples(dspy, TEST[:3]),
        "restrict": [0],
        "labeled_sample": False,
    }
    theirs = dspy.BootstrapFewShotWithRandomSearch
    of_constructor = inspect.signature(theirs).parameters
    of_compile = inspect.signature(theirs.compile).parameters
    assert {*of_constructor, *of_compile} == {"self", "metric", "student", "trainset", *values}

    def requests(**arguments):
        vendor.bill.clear()
        to_compile = {name: arguments.pop(name) for name in of_compile if name in arguments}
        optimizer(to_compile=to_compile, **arguments)
        return sorted(vendor.bill)

    usual = requests()
    refused = ["max_rounds", "num_threads", "max_errors", "stop_at_score", "restrict", "labeled_sample"]
    assert requests(**{name: (of_constructor | of_compile)[name].default for name in refused}) == usual
    for name, value in values.items():
        if name in refused:
            with pytest.raises(meshnode.InvalidInput, match=rf"\A{name} is .*; .*\Z"):
                requests(**{name: value})
            assert not vendor.bill
        else:
            assert requests(**{name: value}) != usual, name


@both_optimizers
def test_a_teacher_and_a_student_keep_their_own_models(optimizer, lm):
    teacher = student()
    teacher.set_lm(lm("big"))
    program = student()
    program.set_lm(lm("small"))
    for given in ({"to_compile": {"teacher": teacher}}, {"teacher_settings": {"lm": lm("big")}}):
        compiled = optimizer(program, max_labeled_demos=0, **given)
        assert (hints(compiled), compiled.lm.model) == (["wise"], "openai/small")
    assert not teacher.demos


@both_optimizers
def test_the_model_of_a_context_is_used(optimizer, dspy, lm, vendor):
    with dspy.context(lm=lm("big")):
        assert optimizer().lm is None
    assert vendor.calls("big") == len(vendor.bill) > 0


@both_optimizers
def test_a_tuned_student_keeps_better_demos(optimizer, dspy):
    assert hints(optimizer(tuned(), {"testset": as_examples(dspy, TEST)})) == ["wise"]


@both_optimizers
def test_a_teacher_that_cannot_work_is_refused(optimizer, dspy, lm, vendor):
    for given, message in [
        ({"to_compile": {"teacher": dspy.Predict("question -> answer")}}, "predictors differ"),
        ({"to_compile": {"teacher": lm("big")}}, "teacher_settings"),
        ({"teacher_settings": {"lm": "big"}}, "dspy.LM"),
        ({"teacher_settings": {"lm": lm("big")}, "max_bootstrapped_demos": 0}, "allows none"),
    ]:
        with pytest.raises(meshnode.InvalidInput, match=message):
            optimizer(**given)
    assert not vendor.bill


@pytest.mark.parametrize("optimizer", ["DemoConsensus"], indirect=True)
def test_what_the_nodes_cannot_get_is_reported(optimizer, mesh, dspy, lm):
    for settings in ({"lm": lm("absent")}, {"adapter": dspy.JSONAdapter()}):
        with pytest.raises(meshnode.InvalidInput, match="Optimize"):
            optimizer(teacher_settings=settings)
    with pytest.raises(meshnode.InvalidInput, match=r"plain module, use meshnode\.dspy\.Optimize"):
        mesh.DemoConsensus(metric=same).compile(student(), trainset=TRAIN)
    with dspy.context(lm=lm("absent"), tenant="acme"):
        warnings = str(optimizer().demo_selection.warnings)
    assert "cannot call openai/absent" in warnings
    assert "settings (tenant)" in warnings


@pytest.mark.parametrize("teacher", ["status-400", "status-404"])
def test_a_teacher_that_only_its_vendor_rejects_costs_nothing(mesh, vendor, teacher):
    for search in (mesh.demos.select, mesh.optimize):
        with pytest.raises(meshnode.InvalidInput, match="the teacher cannot run"):
            search("student", TRAIN, teacher=teacher)
    assert not vendor.bill


def test_a_working_teacher_does_not_hide_that_the_student_always_fails(dspy, lm):
    from meshnode.dspy import Optimize

    search = Optimize(same, teacher_settings={"lm": lm("big")}, max_demos=1, max_trials=3)
    with dspy.context(lm=lm("status-400")), pytest.raises(meshnode.MeshError, match="no example succeeded"):
        search.compile(student(), trainset=as_examples(dspy, TRAIN[:4]))


def test_a_client_need_not_be_able_to_build_the_model_of_the_app(mesh, dspy):
    from meshnode.integrations.dspy.selection_states import SelectionStates

    without_key = meshnode.App()
    without_key.lm(lambda: {}["API_KEY"])
    with dspy.context(lm=None):
        state = SelectionStates(without_key, "student", mesh.remote("student")).of_student()
    assert json.loads(state)["self"]["lm"] is None


def test_an_optimization_is_estimated_and_resumed_with_its_teacher(mesh, vendor, tmp_path):
    options = {"train": TRAIN, "teacher": "big", "max_demos": 2, "max_trials": 3}
    request = optimization_request("student", options)
    estimate = mesh._run(estimate_optimization(mesh._node.mesh, "student", VAL, request, None))
    options["runs"] = f"sqlite:///{tmp_path}/db"
    found = mesh.optimize("student", VAL, **options)
    assert (found.score, found.base_score, found.state.keys(), found.warnings) == (100, 50, {"demos"}, [])
    assert estimate.model_calls[0] == len(vendor.bill) == 5 + 2 * len(VAL)
    assert vendor.usd / 2 < estimate.usd[0] < 3 * vendor.usd
    vendor.bill.clear()
    assert mesh.optimize("student", VAL, **options, run=found.run).state == found.state
    with pytest.raises(meshnode.InvalidInput, match="has teacher 'big', not None"):
        mesh.optimize("student", VAL, **options | {"teacher": None}, run=found.run)
    assert not vendor.bill


@pytest.mark.parametrize("how", ["select", "optimize"])
def test_a_budget_limits_the_teacher_and_leaves_a_tested_result(mesh, vendor, tmp_path, how):
    options = {"teacher": "big", "budget_usd": 0.2, "test": TEST}
    rows = questions(100, 140)
    if how == "select":
        options |= {"store": f"sqlite:///{tmp_path}/db", "runs": 16}
        found = mesh.demos.select("student", rows, **options)
        paid = len(vendor.bill)
        assert mesh.demos.select("student", rows, **options, run=found.run).demos == found.demos
        assert len(vendor.bill) == paid
    else:
        found = mesh.optimize("student", rows, max_trials=3, **options)
    assert f"the teacher runs on only {vendor.calls('big') - 1} examples" in str(found.warnings)
    assert (found.held_out.score, found.held_out.base_score) == (100, 50)
    assert found.spent.usd == pytest.approx(vendor.usd)
    assert vendor.usd < 0.2


@pytest.mark.slow
async def test_the_command_writes_a_taught_result_and_then_keeps_it(nodes, vendor, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    node = await nodes.start("a", app=app, models=models_at(vendor), workers=1, http=True)
    for name, rows in {"train": TRAIN[:2], "val": VAL, "test": TEST}.items():
        (tmp_path / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    select = "val.jsonl --train train.jsonl --test test.jsonl -k auto"

    async def run(line):
        return await CommandLine(tmp_path).run(*line.split())

    with registered(node.ready, node.token):
        assert "no model 'bigg'" in (await run(f"demos select student {select} --teacher bigg --dry-run")).error
        taught = await run(f"demos select student {select} --teacher big --out taught.json")
        assert "up to 3 of them use big" in taught.err
        assert "+50.00 over 50.00 without demos" in taught.out
        await run(f"demos select student {select} --base taught.json --detach --name again")
        kept = [await run("runs wait again --out kept.json"), await run(f"demos select tuned {select} --out own.json")]
        assert "runs version 1" in (await run("promote student again")).out
        shown = (await run("runs show again")).out
        assert "100.00 for the base; the rejected demos: 50.00" in shown
        assert "test share" not in shown
        assert "more check that" in (await run("demos select student val.jsonl -k 1 --dry-run")).err
        assert "a kept base has none" in (await run("demos verify kept.json")).error
    for done in kept:
        assert done.out.startswith("The base is kept")
        assert "-50.00 over the base's 100.00" in done.out
    for file, expected in [("taught", ["wise", "wise"]), ("kept", ["wise", "wise"]), ("own", ["wise"])]:
        loaded = student()
        loaded.load(tmp_path / f"{file}.json")
        assert (hints(loaded), loaded.lm) == (expected, None)
    for state in (None, tmp_path / "kept.json"):
        assert (await node.programs.call("student", TEST[0], state=state)).prediction["answer"] == TEST[0]["answer"]
    body = {"program": "student", "metric": "exact", "select": {"val": str(tmp_path / "val.jsonl")}}
    async with httpx.AsyncClient(headers={"authorization": f"Bearer {node.token}"}) as client:
        response = await client.post(f"http://{node.ready['http']}/detached-runs", json=body)
    assert "as a list of objects" in response.text, "a path on the node is never read"
