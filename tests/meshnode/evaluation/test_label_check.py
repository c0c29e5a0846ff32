"""Labels that a built-in metric could misread are refused before any example runs."""

import pytest

from meshnode.cli.common.dataset_options import precheck_files
from meshnode.errors import InvalidInput
from meshnode.evaluation.metrics.ambiguous_labels import check_labels, label_checks
from meshnode.node.core import listeners
from meshnode.programs.app import load_app

NUMBERS = '["1", "2", "3"]'


@pytest.mark.parametrize(
    ("metric", "labels", "refusal"),
    [
        ("number", ["7", "1.500"], "'1.500' may mean 1.5 or 1500"),
        ("number", ["1,500"], "'1,500' may mean 1500 or 1.5"),
        ("number", ['["7", "1.500 Euro"]'], "'1.500'"),
        ("number", ["1.500", "2,5"], "'1.500'"),
        ("number", ["0.5", "1.500", "1.000.000"], "'1.500'"),
        ("number", ["7", "($1,200.50)"], "may be negative or not"),
        ("number", ["3-"], "may be negative or not"),
        ("number", ["-3", "3 (approx.)"], None),
        ("number", ["1.500", "0.25"], None),
        ("number", ["400 * 2.5 = 1000 #### 1,000"], None),
        ("number", ["1.500 + 500 #### 2000", "2,5"], None),
        ("number", [1.125, "1500"], None),
        ("exact", ["1.500"], None),
        ("choice", ["1", "2"], "'1' may be the text of option A or the index of option B"),
        ("choice", ["0", "1"], "'1' may be"),
        ("choice", ["1", "3"], None),
        ("choice", [1, 2, "A"], None),
        ("choice", [3], "3 is not one of 3 options"),
    ],
)
def test_other_labels_can_resolve_a_doubt(metric, labels, refusal):
    examples = [{"Answer": one, "choices": NUMBERS} for one in labels]
    checks = label_checks(metric)
    if refusal is None:
        check_labels(checks, examples)
        assert not any(one.doubt for one in checks)
    else:
        with pytest.raises(InvalidInput, match=refusal):
            check_labels(checks, examples)


def test_the_command_line_checks_a_whole_file_and_its_advice_works(tmp_path):
    (file := tmp_path / "data.csv").write_text("question,answer\n" + "q,7\n" * 200 + "q,3.142\n")
    with pytest.raises(InvalidInput, match="--map answer:number=answer"):
        precheck_files([str(file)], [], "number")
    assert precheck_files([str(file)], ["answer:number=answer"], "number").total == 201


@pytest.fixture
def app(tmp_path):
    """An app whose program returns the label, and creates the file `called`."""
    (tmp_path / "echo.py").write_text(
        "import meshnode, pathlib\n"
        "app = meshnode.App()\n"
        "def echo(inputs, state=None):\n"
        f"    pathlib.Path({str(tmp_path / 'called')!r}).touch()\n"
        "    return {'answer': inputs['answer']}\n"
        "app.program('echo')(lambda: echo)\n"
    )
    return load_app(f"{tmp_path}/echo.py:app")


async def test_every_kind_of_run_refuses_before_its_first_call(nodes, app, tmp_path):
    node = await nodes.start("a", app=app, workers=1)
    rows = [{"question": str(at), "answer": "7"} for at in range(300)] + [{"question": "last", "answer": "1.500"}]
    for start in (
        lambda: node.evaluate("echo", rows, metric=["exact", "number"]),
        lambda: node.evaluate("echo", reversed(rows), metric="number"),
        lambda: node.race("echo", rows, {"one": {}, "two": {}}, metric="number"),
        lambda: node.optimize("echo", rows, metric="number"),
        lambda: node.demos.select("echo", rows, metric="number"),
        lambda: node.detached.evaluate("echo", iter(rows), metric="number"),
    ):
        with pytest.raises(InvalidInput, match=r"'1\.500' may mean"):
            await start()
    assert not (tmp_path / "called").exists()
    stream = iter([{"answer": "1.500"}, *rows[:70], {"answer": "0.5"}])
    result = await node.evaluate("echo", stream, metric="number")
    assert (result.score, result.examples) == (100, 72)


async def test_a_detached_run_refuses_examples_without_labels(nodes, app):
    node = await nodes.start("a", app=app, workers=1)
    rows = [{"question": str(at), "gold": "7"} for at in range(40)]
    for start in (node.detached.evaluate, node.detached.optimize, node.detached.select_demos):
        with pytest.raises(InvalidInput, match="the examples have no 'answer'"):
            await start("echo", iter(rows), metric="exact")


async def test_an_apps_own_metric_of_that_name_is_not_checked(nodes, app):
    app.metric("number")(lambda example, prediction: True)
    node = await nodes.start("a", app=app)
    assert (await node.evaluate("echo", [{"answer": "1.500"}], metric="number")).score == 100


async def test_labels_that_an_older_node_would_misread_are_refused(nodes, app, monkeypatch):
    monkeypatch.setattr(listeners, "PROTOCOL_LEVEL", 4)
    node = await nodes.start("old", app=app, workers=1)
    for label in ("是", '["a", "b"]'):
        with pytest.raises(InvalidInput, match=r"old runs 0\.9\.0"):
            await node.evaluate("echo", [{"answer": label}], metric="contains")
    assert (await node.evaluate("echo", [{"answer": "São Paulo"}], metric="contains")).score == 100
