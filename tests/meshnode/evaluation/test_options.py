"""Invalid arguments to `evaluate` and `optimize` give a one-line error with advice."""

import pytest

import meshnode
from meshnode import EvaluateOptions, OptimizeOptions
from meshnode.evaluation.request import EvaluationRequest, evaluation_request
from meshnode.optimization.request import OptimizationRequest, optimization_request, with_max_trials
from tests.e2e.app import app, reverse

DATA = [{"text": text, "answer": text[::-1]} for text in ("abc", "de", "f")]

WRONG = [
    ((reverse, DATA), {}, "the program is a function; give its name in the app, a string such as 'qa'"),
    ((None, DATA), {}, "the program is a NoneType; give its name"),
    (("reverse", DATA), {"metric": None}, "the metric is a NoneType; give the name of one, such as 'exact', or a func"),
    (("reverse", None), {}, "the examples are a NoneType; give a list of dicts, or the path of a data file"),
    (("reverse", 5), {}, "the examples are a int; give a list"),
]


@pytest.fixture(scope="module")
def mesh():
    with meshnode.connect(app=app) as connected:
        yield connected


@pytest.mark.parametrize(("given", "options", "said"), WRONG)
def test_client_rejects_invalid_arguments_with_advice(mesh, given, options, said):
    for method in (mesh.evaluate, mesh.optimize):
        with pytest.raises(meshnode.InvalidInput) as raised:
            method(*given, **options)
        assert str(raised.value).startswith(said)
        assert "\n" not in str(raised.value)


BOTH = [
    ({"distributed": "yes"}, "distributed is 'yes'; give True, False or 'auto', or leave it out"),
    ({"tags": ["a"]}, "tags is ['a']; give a dict of strings"),
    ({"tags": {"gpu": 1}}, "tags is {'gpu': 1}; give a dict of strings"),
    ({"task_timeout_s": "3"}, "task_timeout_s is '3'; give a number of seconds above 0"),
    ({"task_timeout_s": 0}, "task_timeout_s is 0; give"),
    ({"keep": "no"}, "keep is 'no'; give True or False"),
    ({"budget_usd": "5"}, "budget_usd is '5'; give a number"),
    ({"encoding": "ansi-ish"}, "there is no text encoding 'ansi-ish'; give one of Python's"),
    ({"runs": 5}, "runs is 5; give the URL of a store"),
    ({"on_progress": 5}, "on_progress is 5; give a function"),
]
TO_EVALUATE = [
    ({"max_trials": 5}, "evaluate has no option 'max_trials'; it has budget_usd, cache"),
    ({"budget": "5"}, "budget is '5'; give a number"),
    ({"run": 5}, "run is 5; give the id of a run"),
    ({"total": "many"}, "total is 'many'; give an integer"),
    ({"retry_timeouts": "no"}, "retry_timeouts is 'no'; give True or False"),
    ({"state": 5}, "the state is a int; give a dict, its JSON as bytes, the path"),
]
TO_OPTIMIZE = [
    ({"base": 5}, "the state is a int; give a dict"),
    ({"base": {"demos": object()}}, "base: a state must be JSON-serializable"),
    ({"max_demos": 1.5}, "max_demos is 1.5; give an integer"),
    ({"max_trials": 1.5}, "max_trials is 1.5; give an integer"),
    ({"budget": 5}, "optimize has no option 'budget'; give max_trials for trials, or budget_usd for dollars"),
    ({"rate": "fast"}, "rate is 'fast'; give a number"),
    ({"instructions": [5]}, "instructions is [5]; give a list of strings"),
    ({"variables": 5}, "variables: 5 is not a name; give names"),
    ({"variables": [["a"]]}, "variables: ['a'] is not a name; give names"),
    ({"variables": {"style": 5}}, "variable 'style': 5 is not a list; give the values to try: [5, …]"),
]


@pytest.mark.parametrize(
    ("ask", "options", "said"),
    [
        *(("evaluate", *case) for case in [*BOTH, *TO_EVALUATE]),
        *(("optimize", *case) for case in [*BOTH, *TO_OPTIMIZE]),
    ],
)
def test_invalid_option_is_rejected_immediately(mesh, ask, options, said):
    with pytest.raises(meshnode.InvalidInput) as raised:
        getattr(mesh, ask)("reverse", DATA, **options)
    assert str(raised.value).startswith(said)
    assert "\n" not in str(raised.value)


def test_default_values_may_be_passed_explicitly(mesh):
    usual = {"distributed": "auto", "tags": None, "run": None, "runs": None, "total": None, "on_row": None}
    assert mesh.evaluate("reverse", DATA, keep=0, task_timeout_s=60, **usual).score == 100


@pytest.mark.parametrize("inputs", ["README.md", 5, None, [{"text": "abc"}]])
def test_run_takes_named_inputs_and_never_reads_a_file(mesh, inputs):
    with pytest.raises(meshnode.InvalidInput, match=r"^the inputs of 'reverse' are a \w+; give them by name: {'quest"):
        mesh.ecosystems.call("reverse", inputs)
    assert mesh.ecosystems.call("reverse", {"text": "abc"}) == {"answer": "cba"}


def test_run_validates_its_program_and_timeout(mesh):
    with pytest.raises(meshnode.InvalidInput, match="the program is a function; give its name in the app"):
        mesh.ecosystems.call(reverse, {"text": "abc"})
    with pytest.raises(meshnode.InvalidInput, match="timeout_s is '3'; give a number of seconds"):
        mesh.ecosystems.call("reverse", {"text": "abc"}, timeout_s="3")
    with pytest.raises(meshnode.InvalidInput, match=r"the pipeline is a str; give a meshnode\.pipelines\.Pipeline"):
        mesh.run_pipeline("reverse", {"text": "abc"})


def test_state_is_accepted_in_every_supported_format(mesh, tmp_path):
    (tmp_path / "state.json").write_text('{"variables": {}}')
    for state in ({"variables": {}}, b'{"variables": {}}', tmp_path / "state.json", str(tmp_path / "state.json")):
        assert mesh.evaluate("reverse", DATA, state=state).failed == 0
    for state, message in (
        (tmp_path / "none.json", "none.json: No such file"),
        ({"a": object()}, "must be JSON-serializable"),
    ):
        with pytest.raises(meshnode.InvalidInput, match=message):
            mesh.evaluate("reverse", DATA, state=state)


async def test_node_validates_arguments_like_the_client():
    async with meshnode.Node(meshnode.Config(port=0, http=False), app=app) as node:
        for arguments, options, message in WRONG:
            for method in (node.evaluate, node.optimize):
                with pytest.raises(meshnode.InvalidInput) as raised:
                    await method(*arguments, **options)
                assert str(raised.value).startswith(message)


@pytest.mark.parametrize(
    ("declared", "request_type"), [(EvaluateOptions, EvaluationRequest), (OptimizeOptions, OptimizationRequest)]
)
def test_every_declared_option_has_a_default(declared, request_type):
    derived = {"warnings", "is_limit_given", "chooses_size"}  # from the state and max_demos
    resolved = {"budget", "labels", "encoding"}  # into another option or the examples
    assert declared.__annotations__.keys() - resolved == set(request_type.__struct_fields__) - derived


def test_budget_is_an_alias_of_dollars_in_evaluate():
    assert evaluation_request("qa", {"budget": 2}) == evaluation_request("qa", {"budget_usd": 2.0})
    with pytest.raises(meshnode.InvalidInput, match="give only budget_usd"):
        evaluation_request("qa", {"budget": 2, "budget_usd": 3})


def test_budget_means_trials_in_the_stored_options_of_an_optimization():
    request = optimization_request("qa", with_max_trials({"budget": 2, "budget_usd": 3}))
    assert (request.max_trials, request.budget_usd) == (2, 3.0)
    with pytest.raises(meshnode.InvalidInput, match="give only max_trials"):
        with_max_trials({"budget": 2, "max_trials": 3})


def test_a_detached_optimization_has_no_budget_option(mesh):
    with pytest.raises(meshnode.InvalidInput, match="no option 'budget'; give max_trials for trials, or budget_usd"):
        mesh.detached.optimize("reverse", DATA, budget=5)
