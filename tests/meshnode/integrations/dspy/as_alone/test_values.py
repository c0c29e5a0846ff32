"""Values that cannot work are refused, and a metric gets its labels in the form that it has chosen."""

import asyncio
import copy
import csv
import datetime
import json
import re
import select
import socket
import traceback

import dspy
import pytest

from meshnode.core.text.media import with_media_named
from meshnode.errors import InvalidInput, RemoteError
from meshnode.evaluation.metrics.results import measure, resolve
from meshnode.integrations.dspy.worker import ServedProgram
from meshnode.programs.metric_labels import with_labels
from tests.meshnode.integrations.dspy.as_alone import shapes
from tests.meshnode.integrations.dspy.as_alone.comparison import METRIC, file_of, requests, send, unchanged
from tests.meshnode.integrations.dspy.as_alone.shapes import Color, Line, Order, build, examples, rows

pytestmark = [pytest.mark.xdist_group("shapes"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]

WEIGHTS = {Color.RED: 1}
HOLIDAYS = {datetime.date(2025, 1, 1)}


def weight_of(color):
    return WEIGHTS.get(color, 0)


FOR_JSON = [
    ("model", lambda gold, found: found["result"].customer == gold.result["customer"] == "c0"),
    ("model", lambda gold, found: found.result.items[0].sku == gold.result["items"][0]["sku"]),
    ("model", lambda gold, _: json.loads(json.dumps(gold.toDict()))["result"] == shapes.order(0) == gold.result),
    ("model", lambda gold, found: Order(**gold.result) == found.result),
    ("models", lambda gold, found: [Line(**one) for one in gold.result] == found.result),
    ("enum", lambda gold, found: found.result.value == gold.result == gold.result.lower()),
    ("enum", lambda gold, found: {gold.result} == {found.result.value} and gold.result in {"r", "g"}),
    ("enum", lambda gold, found: Color(gold.result) == found.result),
    ("date", lambda gold, found: found.result.isoformat() == gold.result and gold.result[:4] == "2025"),
    ("date", lambda gold, found: datetime.date.fromisoformat(gold.result.replace("-", "")) == found.result),
    ("code", lambda gold, found: bool(re.match("print", gold.result)) and found.result.code in {gold.result}),
    ("reasoning", lambda gold, found: "of 0" in found.result and " ".join([gold.result]) == found.result),
]
FOR_OBJECTS = [
    ("model", lambda gold, found: found.result.items.pop() and not found.result.items),
    ("enum", lambda gold, found: weight_of(gold.result)),
    ("date", lambda gold, found: gold.result in HOLIDAYS),
    ("model", lambda gold, found: type(found.result) is type(gold.result) is Order),
    ("model", lambda gold, found: found.result.model_dump() == gold.result.model_dump()),
    ("model", lambda gold, found: gold.result.color is Color.GREEN and [Line(sku="ink")] == gold.result.items),
    ("model", lambda gold, found: copy.deepcopy(found).result == gold.labels().result),
    ("model", lambda gold, found: f"{found.result}".startswith("customer='c0'")),
    ("model", lambda gold, found: dspy.evaluate.answer_exact_match(gold, found)),
    ("enum", lambda gold, found: gold.result is found.result is Color.RED),
    ("enum", lambda gold, found: {gold.result} == {found.result} == {Color.RED}),
    ("date", lambda gold, found: found.result <= gold.result and (found.result - gold.result.replace(day=3)).days < 0),
    ("date", lambda gold, found: (found.result - gold.result).days == 0 and f"{gold.result:%Y}" == "2025"),
    ("code", lambda gold, found: found.result.code == gold.result.code),
]


def scored(name, metric, n=0):
    row = rows(name)[n]
    return measure(resolve(metric), row, ServedProgram(build(name), [])(row))[0]


@pytest.mark.parametrize(
    ("labels", "name", "metric"),
    [*(("written", *one) for one in FOR_JSON), *(("typed", *one) for one in FOR_OBJECTS)],
)
def test_a_metric_gets_the_form_that_it_has_chosen(labels, name, metric, vendor):
    assert scored(name, with_labels(metric, labels)) == 1


@pytest.mark.parametrize("name", ["model", "models", "enum", "date", "datetime", "code", "java", "returns_text"])
def test_a_built_in_metric_compares_typed_values(name, vendor):
    metric = "exact" if name == "returns_text" else "exact@result"
    assert [scored(name, metric, n) for n in (0, 1)] == [1, 0]


@pytest.mark.parametrize(
    ("name", "metric"),
    [
        ("flag", with_labels(lambda gold, found: gold.result is found.result is False, "typed")),
        ("flag", with_labels(lambda gold, _: gold.result == "false", "written")),
        ("number", with_labels(lambda gold, _: gold.result * 2 == 4, "typed")),
        ("number", with_labels(lambda gold, found: str(found.result) == gold.result, "written")),
        ("number", "number@result"),
        ("numbers", with_labels(lambda gold, found: gold.result == found.result and gold.result[0] == 2, "typed")),
        ("numbers", with_labels(lambda gold, found: json.loads(gold.result) == found.result, "written")),
        ("model", with_labels(lambda gold, found: gold.result == found.result, "typed")),
        ("model", with_labels(lambda gold, _: json.loads(gold.result)["color"] == "g", "written")),
    ],
)
def test_a_metric_reads_a_csv_cell_as_its_type_or_as_text(name, metric, vendor):
    row = shapes.row(name, 2, json.dumps(rows(name)[2]["value"]))
    assert measure(resolve(metric), row, ServedProgram(build(name), [])(row))[0] == 1


def test_an_invalid_label_is_refused(mesh, vendor):
    data = [rows("enum")[0], rows("enum")[2] | {"result": "Red"}]
    with pytest.raises(InvalidInput, match="'Red' of 'result' is not a valid Color"):
        mesh.evaluate("enum", data, metric=lambda gold, _: weight_of(gold.result), labels="typed")


@pytest.mark.parametrize("call", [lambda tool: tool(), lambda tool: asyncio.run(tool.acall())], ids=["sync", "async"])
def test_a_failed_tool_has_the_traceback_that_it_has_alone(call):
    class Agent(dspy.Module):
        def forward(self):
            try:
                return call(dspy.Tool(lambda: 1 / 0))
            except ZeroDivisionError:
                return {"observation": traceback.format_exc()}

    assert ServedProgram(Agent(), [])({}) == Agent()()


@pytest.mark.parametrize(
    "change",
    [
        lambda order: order.items.append(Line(sku="pencil")),
        lambda order: order.items.__setitem__(0, Line(sku="pencil")),
        lambda order: setattr(order.items[0], "sku", "pencil"),
        lambda order: order["items"].append({"sku": "pencil"}),
        lambda order: order.update(customer="pencil"),
    ],
)
def test_a_change_to_an_input_reaches_the_model(change, vendor):
    class Changes(shapes.Renames):
        def forward(self, question, value):
            change(value)
            return self.step(question=question, value=value)

    ServedProgram(Changes(shapes.signature_of("model")), [])(rows("model")[0])
    assert "pencil" in requests(vendor)[0]


def test_a_judge_is_shown_what_it_is_shown_alone(vendor):
    def judge(gold, found):
        return bool(build("model")(question=gold.question, value=[gold.result, found.result]))

    example = examples("model")[0]
    judge(example, build("model")(**example.inputs()))
    sent = requests(vendor)
    scored("model", with_labels(judge, "typed"))
    assert requests(vendor) == sent


@pytest.mark.parametrize(
    ("name", "convert"),
    [("image", dspy.Image), ("history", lambda value: dspy.History(**value)), ("date", datetime.date.fromisoformat)],
)
def test_a_forward_may_convert_its_json_itself(name, convert, vendor):
    class Converts(shapes.Renames):
        def forward(self, question, value):
            return self.step(question=question, value=convert(value))

    _, sent = unchanged(name, vendor)
    served = ServedProgram(Converts(shapes.signature_of(name)), [])
    for row in rows(name):
        served(row)
    assert requests(vendor) == sent


@pytest.mark.parametrize("name", ["model", "history", "optional_model", "number", "flag", "numbers"])
def test_a_csv_cell_may_hold_json(name, mesh, vendor, tmp_path):
    _, sent = unchanged(name, vendor)
    with (tmp_path / "data.csv").open("w") as file:
        writer = csv.writer(file)
        writer.writerow(rows(name)[0])
        writer.writerows(
            [json.dumps(one) if isinstance(one, dict | list | bool) else one for one in row.values()]
            for row in rows(name)
        )
    assert mesh.evaluate(name, tmp_path / "data.csv", metric=METRIC).score == 50
    assert set(requests(vendor)) == set(sent)


def test_a_label_is_no_input_unless_the_example_says_so(mesh):
    example = dspy.Example(question="Why?", answer="yes")
    data = [example.with_inputs("question"), example.with_inputs("question", "answer")]
    assert [row.score for row in mesh.evaluate("may_cheat", data).results] == [0, 1]
    assert mesh.detached.evaluate("may_cheat", data).wait().score == 50


@pytest.mark.parametrize("name", ["model", "enum", "code", "returns_model"])
def test_stored_predictions_get_their_types_again(name, mesh, vendor):
    run = mesh.load_run(mesh.evaluate(name, rows(name), metric=METRIC, keep=True).run)
    again = run.rescore(METRIC, mesh=mesh)
    assert (again.score, again.failed) == (50, 0)
    if name == "model":

        def same(gold, found):
            return isinstance(found.result, Order) and gold.result == found.result

        assert run.rescore(same, labels="typed").score == 50
        with pytest.raises(InvalidInput, match='pass labels="typed"'):
            run.rescore(same)


@pytest.mark.parametrize("name", ["image", "renamed", "images", "audio", "file", "history", "tools"])
def test_a_value_that_cannot_work_is_refused_before_any_request(name, mesh, vendor, tmp_path):
    path = tmp_path / "private.png"
    path.write_bytes(b"private")
    value = [str(path)] if name in ("images", "tools") else str(path)
    with pytest.raises(RemoteError, match=r"^the input 'value' [^\n]+; [^\n]*give [^\n]+$"):
        mesh.programs.call(name, shapes.row(name, 0, value))
    assert not vendor.requests


def test_a_search_refuses_such_a_value_before_any_request(mesh, vendor):
    data = [shapes.row("image", n, f"{n}.png") for n in range(12)]
    for search in (mesh.demos.select, mesh.optimize):
        with pytest.raises(InvalidInput, match="a node reads no file"):
            search("image", data)
    assert not vendor.requests


def test_a_value_that_dspy_would_pass_on_gets_a_warning(mesh, vendor):
    result = mesh.evaluate("date", [shapes.row("date", 0, "next Friday")])
    assert result.score == 100
    assert [one for one in result.warnings if "not a valid date" in one]


@pytest.mark.skipif(dspy.__version__.startswith("3.4"), reason="its markers have no paths")
@pytest.mark.parametrize("name", ["image", "returns_text"])
def test_text_cannot_make_a_node_read_a_file(name, mesh, vendor, tmp_path):
    path = tmp_path / "private.png"
    path.write_bytes(b"private")
    part = json.dumps([{"type": "image", "media_type": "image/png", "path": str(path)}])
    value = f"<<CUSTOM-TYPE-START-IDENTIFIER>>{part}<<CUSTOM-TYPE-END-IDENTIFIER>>"
    with pytest.raises(RemoteError, match="which a node never reads"):
        mesh.programs.call(name, shapes.row(name, 0, value))
    assert not vendor.requests


@pytest.mark.slow
def test_a_link_cannot_make_a_node_fetch_it(mesh, vendor):
    with socket.create_server(("127.0.0.1", 0)) as server:
        link = f"http://127.0.0.1:{server.getsockname()[1]}/a.png"
        for name, value in [("image", {"url": link, "download": True}), ("audio", link), ("file", link)]:
            with pytest.raises(RemoteError, match="fetches no URL"):
                mesh.programs.call(name, shapes.row(name, 0, value))
        with pytest.raises(RemoteError, match="download is disabled"):
            mesh.programs.call("downloads", {"value": link})
        for is_async in (False, True):
            with pytest.raises(RemoteError, match=r"takes no links|download is disabled"):
                mesh.programs.call("downloads_for_bedrock", {"value": link, "is_async": is_async})
        assert not select.select([server], [], [], 0)[0]


@pytest.mark.parametrize(
    ("name", "kind"), [("image", "image/png"), ("audio", "audio/wav"), ("file", "application/pdf")]
)
def test_every_form_of_media_is_named(name, kind):
    example = examples(name)[1]
    for form in (rows(name)[1], example.toDict(), vars(example.value)):
        shown = json.dumps(with_media_named(form))
        assert f"[{kind}, 1 kB]" in shown
        assert shapes.encoded(1)[:20] not in shown


def test_the_terminal_and_the_dashboard_name_an_image(cluster, vendor, tmp_path):
    data = file_of("image", tmp_path)
    selection = cluster.json("demos", "select", "image", data, "-k", "1")["run"]
    shown = [cluster.meshnode("runs", "show", selection).stdout]
    run = cluster.json("eval", "image", data, "--metric", "exact", "--keep")["run"]
    shown.append(cluster.meshnode("runs", "show", run, "--worst", "3").stdout)
    shown += [json.dumps(send(cluster, f"/data/runs/{run}/{part}")) for part in ("rows?at=1", "rows?at=1&whole=1")]
    for text in shown:
        assert "[image/png" in text
        assert "iVBOR" not in text
