"""A file means the same to meshnode as to plain DSPy, or its user is warned."""

import json
from contextlib import closing

import click
import dspy
import pytest

import meshnode
from meshnode.cli.common.file_options import read_state
from meshnode.cli.optimize.selection_file import write_selection
from meshnode.core.run_warnings import RunWarnings
from meshnode.dspy import Optimize, load
from meshnode.errors import AppError, InvalidInput
from meshnode.evaluation.state_loading import OPTIMIZATION, state_as_json
from meshnode.integrations.dspy.compiled_state import apply_state, state_of
from meshnode.integrations.dspy.structure import named_predictors
from meshnode.programs.dspy_state import for_dspy
from tests.acceptance.result_programs import PROGRAMS, frozen
from tests.meshnode.integrations.dspy.state_files import DEMOS, STATE, described, thinks, write
from tests.meshnode.optimization import multi_hop

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]

OTHER = [{"question": "Why?", "answer": "c"}]
BIG = dspy.LM("mesh/big")
#: Each gets the file's content and its predictor's part.
EDITS = {
    "own_text": lambda file, part: file.update(instructions="Shout."),
    "no_text": lambda file, part: file.pop("instructions", None),
    "own_demos": lambda file, part: file.update(demos=OTHER),
    "own_model": lambda file, part: file.update(mesh_model="big"),
    "text": lambda file, part: part["signature"].update(instructions="Shout."),
    "other_text": lambda file, part: part["signature"].update(instructions="Whisper."),
    "demos": lambda file, part: part.update(demos=OTHER),
    "model": lambda file, part: part.update(lm=(part["lm"] or BIG.dump_state()) | {"model": "mesh/big"}),
    "temperature": lambda file, part: (part["lm"] or {}).update(temperature=0.5),
    "description": lambda file, part: part["signature"]["fields"][0].update(description="Short."),
}
BOTH = ["own_text text", "own_text other_text", "own_demos demos", "own_model model", "own_demos demos description"]


@pytest.fixture
def warnings():
    with RunWarnings().as_current() as found:
        yield found


def requests_of(program):
    return [
        (
            dspy.ChatAdapter().format(one.signature, one.demos, {}),
            one.lm and (one.lm.model, one.lm.kwargs.get("temperature")),
        )
        for one in named_predictors(program).values()
    ]


def in_dspy(program, path):
    program.load(path)
    return program


def as_a_node(program, path):
    apply_state(program, state_as_json(path), [BIG])
    return program


def edit(path, names):
    content = json.loads(path.read_text())
    for name in names.split():
        EDITS[name](content, content.get("predict", content))
    path.write_text(json.dumps(content))
    return path


def result_file(kind, path, program):
    if kind == "selection":
        dspy_state = for_dspy(described(program), {"demos": DEMOS})
        write_selection({"demos": DEMOS, "proof": None, "dspy_state": dspy_state}, path)
        return path
    states = {"optimization": STATE, "model": STATE | {"mesh_model": "small"}, "base": program.dump_state()}
    return write(states[kind], path, program)


@pytest.mark.parametrize("edits", ["", *EDITS, *BOTH])
@pytest.mark.parametrize("kind", ["optimization", "model", "base", "selection"])
@pytest.mark.parametrize("shape", ["bare", "thinks"])
def test_an_edit_is_reported_exactly_if_dspy_reads_something_else(tmp_path, shape, kind, edits):
    build = PROGRAMS[shape]
    path = edit(result_file(kind, tmp_path / "best.json", build()), edits)
    expected = requests_of(in_dspy(build(), path))
    for loader in (as_a_node, load):
        with RunWarnings().as_current() as warnings:
            try:
                found = requests_of(loader(build(), path))
            except InvalidInput as error:
                warnings.add(str(error))
                found = None
        assert bool(list(warnings)) == (found != expected)


@pytest.mark.parametrize("edits", ["", "own_text", "no_text", "own_model", "model", "temperature", *BOTH[:4]])
def test_an_edit_of_a_released_file_is_reported_too(tmp_path, warnings, edits):
    path = result_file("model", tmp_path / "best.json", thinks())
    content = json.loads(path.read_text())
    for key in ("program", "model"):
        del content["metadata"][OPTIMIZATION][key]
    path.write_text(json.dumps(content))
    edit(path, edits)
    assert (requests_of(load(thinks(), path)) != requests_of(in_dspy(thinks(), path))) == bool(list(warnings))


@pytest.mark.parametrize("kind", ["optimization", "selection"])
@pytest.mark.parametrize(("name", "edits"), [("best.dspy.json", "demos"), ("best.txt", "own_demos demos")])
def test_the_second_file_is_compared(tmp_path, warnings, kind, name, edits):
    path = result_file(kind, tmp_path / "best.txt", thinks())
    load(thinks(), path)
    assert not list(warnings)
    edit(tmp_path / name, edits)
    load(thinks(), path)
    [warning] = warnings
    assert "best.dspy.json" in warning


def test_another_spelling_of_a_number_is_no_edit(tmp_path, warnings):
    program = thinks()
    program.set_lm(BIG.copy(temperature=1.0))
    state_as_json(write(STATE, tmp_path / "best.json", program).read_bytes().replace(b": 1.0", b": 1"))
    assert not list(warnings)


def test_a_command_reports_an_edit_before_it_sends_the_file(tmp_path, capsys):
    with click.Context(click.Command("promote")):
        read_state(edit(write(STATE, tmp_path / "best.json", thinks()), "own_text"), "--state", InvalidInput)
    assert "warning: the state's file was edited" in capsys.readouterr().err


def predictor(names, description="", **options):
    fields = {name: dspy.InputField(desc=description + name, **options) for name in names}
    return dspy.Predict(dspy.Signature(fields | {"answer": dspy.OutputField()}, "Say it."))


@pytest.mark.parametrize("loader", [as_a_node, load])
@pytest.mark.parametrize(("description", "options"), [("", {}), ("tuned ", {}), ("", {"prefix": "Text:"})])
@pytest.mark.parametrize("order", ["abc", "bac", "cab"])
def test_reordered_fields_keep_their_descriptions(tmp_path, warnings, loader, description, options, order):
    predictor("abc", description, **options).save(tmp_path / "saved.json")
    loaded = loader(predictor(order, **options), tmp_path / "saved.json")
    assert requests_of(loaded) == requests_of(predictor(order, description, **options))
    assert bool(list(warnings)) == (order != "abc")


@pytest.mark.parametrize("names", ["cab", "b"])
def test_an_added_or_removed_field_shifts_no_description(tmp_path, names):
    predictor("ab").save(tmp_path / "saved.json")
    assert requests_of(load(predictor(names), tmp_path / "saved.json")) == requests_of(predictor(names))


@pytest.mark.parametrize("loader", [as_a_node, load])
@pytest.mark.parametrize(("names", "is_ambiguous"), [("ax", False), ("xy", True)])
def test_renamed_fields_are_matched_by_position(tmp_path, warnings, loader, names, is_ambiguous):
    path = tmp_path / "saved.json"
    predictor("ab").save(path)
    assert requests_of(loader(predictor(names), path)) == requests_of(in_dspy(predictor(names), path))
    assert bool(list(warnings)) == is_ambiguous


def test_the_state_of_a_program_with_another_order_is_rejected():
    with pytest.raises(AppError, match="different structure"):
        apply_state(predictor("ba"), state_of(predictor("ab")), [])


@pytest.mark.parametrize("loader", [as_a_node, load])
def test_a_model_that_misses_a_compiled_submodule_is_reported(tmp_path, warnings, loader):
    program = frozen()
    program.save(tmp_path / "plain.json")
    loader(frozen(), tmp_path / "plain.json")
    write_selection({"demos": DEMOS, "proof": None, "base": {"mesh_model": "big"}}, tmp_path / "demos.json")
    for path in (tmp_path / "demos.json", write({"mesh_model": "big"}, tmp_path / "best.json", frozen())):
        assert loader(frozen(), path).first.predict.lm.model == "mesh/big"
    assert not list(warnings)

    program.first.predict.lm = program.second.lm = BIG
    program.save(tmp_path / "saved.json")
    loader(frozen(), tmp_path / "saved.json")
    [warning] = warnings
    assert "first.predict" in warning


def test_a_file_that_dspy_reads_without_a_compiled_submodules_model_is_reported(tmp_path, capsys):
    program = frozen()
    program.first.predict.lm = BIG
    path = write(json.loads(state_of(program)), tmp_path / "best.json", program)
    assert in_dspy(frozen(), path).first.predict.lm is None
    assert "skips the compiled first.predict" in capsys.readouterr().err
    assert load(program, path).first.predict.lm.model == "mesh/big"


def test_optimize_warns_that_save_omits_the_chosen_model():
    program = multi_hop.search()
    program.unused = frozen().first
    examples = [dspy.Example(row).with_inputs("question") for row in multi_hop.questions(0, 4)]
    with closing(multi_hop.Searcher()) as server:
        lm = dspy.LM("openai/big", api_base=server.base, api_key="none", model_type="chat", cache=False)
        best = Optimize(multi_hop.graded, lms=[lm], max_trials=1).compile(program, trainset=examples)
    assert best.report.loading in best.report.warnings


@pytest.mark.slow
def test_every_run_gets_the_warnings_of_its_state(tmp_path):
    examples = multi_hop.questions(0, 4)
    edited = edit(write({"demos": DEMOS}, tmp_path / "best.json", multi_hop.search()), "own_demos")
    reordered = multi_hop.search("question, found -> answer").dump_state()
    with (
        closing(multi_hop.Searcher()) as server,
        meshnode.connect(app=multi_hop.app, models={"small": {"base": server.base}}) as mesh,
    ):
        for state, text in ((edited, "was edited"), (reordered, "order of its fields")):
            called = []
            mesh.programs.call("search", examples[0], state=state, on_warning=called.append)
            found = {
                "call": called,
                "evaluate": mesh.evaluate("search", examples, state=state).warnings,
                "optimize": mesh.optimize("search", examples, base=state, max_trials=1).warnings,
                "select": mesh.demos.select("search", examples, k=1, state=state).warnings,
            }
            assert not [name for name, warnings in found.items() if text not in str(warnings)]
        mesh.programs.promote("search", reordered)
        assert "order of its fields" in str(mesh.evaluate("search", examples).warnings)
