"""Every shape of program, source of data and command gives the requests, the types and the score of plain DSPy."""

import functools
import json
import typing

import dspy
import pydantic
import pytest
from dspy import experimental

from meshnode.errors import InvalidInput
from tests.meshnode.integrations.dspy.as_alone.comparison import METRIC, alone, file_of, requests, send, unchanged
from tests.meshnode.integrations.dspy.as_alone.shapes import ROWS, SHAPES, as_in_dspy, build, examples, rows

pytestmark = [
    pytest.mark.matrix,
    pytest.mark.xdist_group("shapes"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

QUICK = ("image", "two_steps")
FAILS_ALONE = ("citations",) if dspy.__version__.startswith("3.4") else ()
every_shape = pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in SHAPES if name not in FAILS_ALONE],
)


def test_every_type_that_dspy_exports_has_a_shape():
    exported = [getattr(module, name) for module in (dspy.adapters, experimental) for name in module.__all__]
    types = {one for one in exported if isinstance(one, type) and issubclass(one, pydantic.BaseModel)}
    covered = [kind for one in SHAPES.values() for kind in (one.kind, *typing.get_args(one.kind))]
    assert dspy.Image in types
    assert types <= {base for kind in covered for base in getattr(kind, "__mro__", ())}


def messages(sent):
    return {json.dumps(message) for body in sent for message in json.loads(body)["messages"]}


@functools.cache
def messages_of_dspys_optimizers(name, vendor):
    found = messages(unchanged(name, vendor)[1])
    for optimizer in (dspy.LabeledFewShot(ROWS), dspy.BootstrapFewShot(as_in_dspy, max_bootstrapped_demos=ROWS)):
        optimizer.compile(build(name), trainset=examples(name))(**examples(name)[0].inputs())
    return found | messages(requests(vendor))


@pytest.mark.parametrize(
    "source", ["file", "examples", "objects", "detached", "http", "file and function", "examples and function"]
)
@every_shape
def test_an_evaluation(name, source, mesh, cluster, vendor, tmp_path):
    score, sent = unchanged(name, vendor)
    if (name, source) == ("tools", "objects"):
        with pytest.raises(InvalidInput, match="a function cannot be serialized"):
            mesh.evaluate(name, [dict(one) for one in examples(name)], metric=METRIC)
        assert not vendor.requests
        return
    if source == "http":
        result = send(cluster, "/evaluate", {"program": name, "metric": METRIC}, *rows(name))["result"]
    elif source == "detached":
        result = mesh.detached.evaluate(name, examples(name), metric=METRIC).wait().to_json()
    else:
        data = file_of(name, tmp_path) if source.startswith("file") else examples(name)
        data = [dict(one) for one in data] if source == "objects" else data
        options = {"metric": as_in_dspy if source.endswith("function") else METRIC}
        if source == "file and function":
            options["labels"] = "typed"
        result = mesh.evaluate(name, data, **options).to_json()
    assert not result["failed"], result["results"][0]
    assert result["score"] == score == 50
    assert set(requests(vendor)) == set(sent)
    assert not result.get("warnings")


@pytest.mark.parametrize("source", ["examples", "http"])
@every_shape
def test_a_call(name, source, mesh, cluster, vendor):
    example = examples(name)[2]
    build(name)(**example.inputs())
    sent = requests(vendor)
    if source == "http":
        prediction = send(cluster, f"/programs/{name}", rows(name)[2])["prediction"]
    else:
        prediction = mesh.programs.call(name, example.inputs()).prediction
    assert requests(vendor) == sent
    if source == "http" and SHAPES[name].is_output:
        found = prediction["return_value" if name == "returns_model" else "result"]
        assert pydantic.TypeAdapter(SHAPES[name].kind).validate_python(found) == example.result


@pytest.mark.parametrize("source", ["file over http", "examples"])
@pytest.mark.parametrize("command", ["select", "optimize"])
@every_shape
def test_a_search(name, command, source, mesh, cluster, vendor, tmp_path):
    known = messages_of_dspys_optimizers(name, vendor)
    if source == "examples":
        if command == "select":
            state = {"demos": mesh.demos.select(name, examples(name), metric=METRIC, k=1, runs=24).demos}
        else:
            state = mesh.optimize(name, examples(name), metric=as_in_dspy, max_demos=1, max_trials=3).state
    else:
        state = str(tmp_path / "best.json")
        start = (
            ["demos", "select", "-k", "1"] if command == "select" else ["optimize", "--demos", "1", "--max-trials", "3"]
        )
        cluster.meshnode(*start, name, file_of(name, tmp_path), "--metric", METRIC, "--out", state)
    assert messages(requests(vendor)) <= known

    assert mesh.evaluate(name, rows(name), metric=METRIC, state=state).score == 100
    sent = requests(vendor)
    assert messages(sent) <= known
    if source != "examples":
        program = build(name)
        program.load(state)
        assert alone(program, name, vendor) == (100, sorted(set(sent)))
