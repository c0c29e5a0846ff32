"""The option `prompt` of the searches, with a model that reads one format better than the other."""

import json
import re

import msgspec
import pytest

import meshnode
from meshnode.cli.optimize.selection_file import read_selection, write_base, write_selection
from meshnode.evaluation.racing import Race
from meshnode.evaluation.state_loading import state_as_object
from meshnode.optimization.demos import of_proof, request
from meshnode.optimization.demos.estimate import estimated_runs
from meshnode.optimization.format_race import Shape, step_down
from meshnode.optimization.ladder import sizes_for
from meshnode.optimization.pipeline.read import Description
from tests.meshnode.optimization.compiled_programs import compiled, demos_of, shown
from tests.meshnode.optimization.demos.world import World, knows_shown_labels, labeled
from tests.meshnode.optimization.imitator import Picky, app, lm, tickets

pytestmark = [pytest.mark.xdist_group("prompt formats"), pytest.mark.filterwarnings("ignore::Warning")]


@pytest.fixture(scope="module")
def running_model():
    started = Picky()
    yield started
    started.close()


@pytest.fixture
def model(running_model):
    running_model.dislikes = "default"
    running_model.preamble = ""
    running_model.prompts.clear()
    return running_model


@pytest.fixture(scope="module")
def mesh(running_model):
    with meshnode.connect(app=app, models={"small": {"base": running_model.base}}) as connected:
        yield connected


def formats_in(model):
    return {prompt for prompt, _ in model.prompts}


def raced(right):
    """Return the winner and the runs of each prompt. right(shape, example): whether that run succeeds, or NaN."""
    shapes = [Shape(size, is_default) for size in sizes_for(64) for is_default in (False, True)]
    race = Race(shapes, 48, lambda entrants, examples: step_down(entrants, examples, lambda shape: shape))
    runs = {}
    while wanted := race.wanted():
        for shape, own in wanted.items():
            race.add(shape, [float(right(shape, example)) for example in own])
            runs[shape] = own.stop
    [winner] = race.remaining
    return winner, runs


@pytest.mark.parametrize("is_default", [False, True])
def test_a_losing_format_is_dropped_after_one_batch(is_default):
    winner, runs = raced(lambda shape, at: shape.demos >= 16 and (shape.is_default == is_default or at % 2))
    assert winner == Shape(16, is_default)
    assert {shape.demos: count for shape, count in runs.items() if shape.demos and shape.is_default != is_default} == {
        64: 16,
        16: 16,
    }


def test_a_tie_goes_to_the_cheaper_prompt():
    assert raced(lambda shape, _: shape.demos >= 4)[0] == Shape(4, is_default=False)
    assert raced(lambda _shape, _: True)[0] == Shape(0, is_default=False)
    assert raced(lambda shape, _: shape.demos >= (16 if shape.is_default else 64))[0] == Shape(16, is_default=True)


def test_the_winner_must_beat_the_unchanged_program():
    assert raced(lambda shape, at: shape == (0, True) or (not shape.is_default and at % 2))[0] == Shape(0, True)


def test_lists_that_overflow_in_both_formats_are_halved_in_the_compact_one():
    winner, runs = raced(lambda shape, _: float("nan") if shape.demos > 8 else shape.demos == 8)
    assert winner == Shape(8, is_default=False)
    assert runs[Shape(64, is_default=True)] == 16


@pytest.fixture
def undescribed(monkeypatch):
    """Let a simulated program pass for one that takes a format."""

    async def describe(*_):
        return Description()

    monkeypatch.setattr(request, "describe", describe)


def prefers(prompt):
    def program(example, state):
        return knows_shown_labels(example, state if state.get("mesh_prompt") == prompt else {})

    return program


@pytest.mark.usefixtures("undescribed")
@pytest.mark.parametrize("prompt", ["compact", "default"])
@pytest.mark.parametrize(("nodes", "k"), [(1, "auto"), (2, "auto"), (4, "auto"), (3, 16)])
def test_the_vote_and_its_proof_cover_the_format(nodes, k, prompt, tmp_path):
    world = World(nodes, program=prefers(prompt))
    chosen = world.select(labeled(160), k, prompt="auto")
    assert (chosen.prompt, len(chosen.demos), chosen.held_out.score) == (prompt, 16, 100)
    assert {one.prompt for one in chosen.sizes} == {"compact", "default"}
    assert world.runs <= estimated_runs(160, nodes, k, races_formats=True)
    out = tmp_path / "demos.json"
    write_selection(msgspec.to_builtins(chosen), out)
    assert state_as_object(out) == state_as_object(msgspec.to_builtins(chosen)) == chosen.state
    if nodes == 1:
        return
    assert read_selection(out).state == chosen.state
    assert (of_proof(chosen.proof).prompt == "compact") == (prompt == "compact")
    assert ("mesh_prompt" in state_as_object(msgspec.json.encode(chosen.proof))) == (prompt == "compact")
    other = "default" if prompt == "compact" else "compact"
    out.write_text(json.dumps(json.loads(out.read_text()) | {"mesh_prompt": other}))
    with pytest.raises(meshnode.InvalidInput, match=r"the prompt format in .* differs from the one that its proof"):
        read_selection(out)


def test_plain_dspy_refuses_a_kept_compact_base_that_began_as_its_own_file(tmp_path):
    import dspy

    program = dspy.ChainOfThought("ticket -> answer")
    out = tmp_path / "base.json"
    program.save(out)
    base = json.loads(out.read_text()) | {"mesh_prompt": "compact", "demos": tickets(2)}
    write_base({"base": base, "dspy_state": None}, out)
    assert state_as_object(out) == base
    with pytest.raises(KeyError, match=r"meshnode\.dspy\.load"):
        program.load(out)


def test_a_plain_function_keeps_its_prompts():
    chosen = World(1, program=knows_shown_labels).select(labeled(40, 4), "auto", prompt="compact")
    assert list(chosen.state) == ["demos"]
    assert "the program keeps its own prompts, because it is not a DSPy program" in chosen.warnings


@pytest.mark.usefixtures("undescribed")
def test_a_compact_base_stays_compact_without_the_option():
    chosen = World(3, program=prefers("compact")).select(labeled(160), "auto", base={"mesh_prompt": "compact"})
    assert (of_proof(chosen.proof).prompt, len(chosen.demos)) == ("compact", 16)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("program", "dislikes", "wanted"),
    [("plain", "default", "compact"), ("plain", "compact", "default"), ("reasoned", "", "compact")],
)
def test_all_entry_points_choose_the_same_format_and_demos(mesh, model, program, dislikes, wanted):
    model.dislikes = dislikes
    rows = tickets(100)
    selected = mesh.demos.select(program, rows, k="auto", prompt="auto")
    optimized = mesh.optimize(program, rows, max_demos="auto", prompt="auto")
    best = compiled(model, program, rows, max_demos="auto", prompt="auto")
    assert selected.prompt == optimized.state["mesh_prompt"] == best.report.prompt == wanted
    assert shown(program, selected.state) == shown(program, optimized.state) == demos_of(best)
    assert selected.held_out == optimized.held_out == best.report.held_out
    assert selected.held_out.score == 100
    assert {"16 demos", "16 demos, compact"} < optimized.kinds.keys()
    assert (selected.dspy_state is None) == ("meshnode.dspy.load" in best.report.loading) == (wanted == "compact")
    tokens = {one.prompt: one.prompt_tokens for one in selected.sizes if one.demos == 16}
    assert tokens["compact"] < tokens["default"]


@pytest.mark.sweep
@pytest.mark.parametrize("strategy", ["random", "bootstrap", "beam", "genetic"])
def test_a_strategy_continues_in_the_format_that_has_won(mesh, model, strategy):
    found = mesh.optimize("plain", tickets(100, topics=4), strategy=strategy, max_demos=4, max_trials=6, prompt="auto")
    _, compact, default, *later = found.trials
    assert (compact.dropped, default.dropped, default.examples) == (False, True, 16)
    assert {one.candidate.state["mesh_prompt"] for one in later if one.is_scored} == {"compact"}
    assert (found.state["mesh_prompt"], found.held_out.score) == ("compact", 100)
    assert {"fixed set", "fixed set, compact"} < found.kinds.keys()


def test_a_named_format_is_the_only_one_and_can_be_the_only_change(mesh, model):
    model.dislikes = "compact"
    rows = tickets(24, topics=3)
    assert mesh.demos.select("stepped", rows, k=3, runs=20, prompt="compact").prompt == "compact"
    model.dislikes = "default"
    base = {"demos": tickets(3, 100, topics=3)}
    assert mesh.optimize("plain", rows, base=base, max_demos=0, prompt="compact").state == base | {
        "mesh_prompt": "compact"
    }
    model.prompts.clear()
    chosen = mesh.demos.select("plain", rows, k="auto", state={"mesh_prompt": "compact"}, prompt="default")
    assert (chosen.prompt, formats_in(model)) == ("default", {"default"})
    assert chosen.dspy_state["demos"] == chosen.demos


def test_without_the_option_nothing_changes(mesh, model):
    rows = tickets(24, topics=3)
    assert list(mesh.demos.select("plain", rows, k="auto").state) == ["demos"]
    assert list(mesh.optimize("plain", rows, max_demos="auto").state) == ["demos"]
    assert formats_in(model) == {"default"}
    with pytest.raises(meshnode.InvalidInput, match="auto, default or compact"):
        mesh.demos.select("plain", rows, prompt="short")


def test_under_the_users_adapter_the_report_says_that_the_format_stays(model):
    import dspy

    with dspy.context(adapter=dspy.XMLAdapter()):
        best = compiled(model, "plain", tickets(24, topics=3), max_demos="auto", prompt="auto")
    assert (best.report.prompt, best.report.loading, formats_in(model)) == (None, "", {"default"})
    assert "the program keeps its prompt format, because DSPy is configured with an adapter" in best.report.warnings


@pytest.mark.parametrize(
    ("program", "prompt", "why"),
    [
        ("adapted", "auto", "under an adapter"),
        ("adapted", "compact", "under an adapter"),
        ("reasoned", "auto", "parsed"),
    ],
)
def test_a_format_without_effect_does_not_win_the_tie(mesh, model, program, prompt, why):
    model.dislikes = ""
    model.preamble = "Sure!\n"
    rows = tickets(16, topics=2)
    selected = mesh.demos.select(program, rows, k="auto", prompt=prompt)
    optimized = mesh.optimize(program, rows, max_demos="auto", prompt=prompt)
    best = compiled(model, program, rows, max_demos=2, max_trials=4, prompt=prompt)
    assert {one.prompt for one in selected.sizes} == {optimized.state["mesh_prompt"], best.report.prompt} == {"default"}
    assert selected.dspy_state
    assert not best.report.loading
    for result in (selected, optimized, best.report):
        assert re.search(f"are not made compact, because [a-z ]+{why}", " ".join(result.warnings))


def test_too_few_trials_for_both_formats_are_refused(mesh, model):
    with pytest.raises(meshnode.InvalidInput, match="needs 3 trials to try the prompt formats"):
        mesh.optimize("plain", tickets(24), max_trials=2, prompt="auto")
    assert not model.prompts


@pytest.mark.parametrize("program", ["plain", "stepped"])
def test_demo_consensus_returns_a_remote_program_in_the_chosen_format(mesh, model, program):
    import dspy

    train = [dspy.Example(row).with_inputs("ticket") for row in tickets(48, topics=3)]
    best = mesh.DemoConsensus(metric="exact", k="auto", prompt="auto").compile(mesh.remote(program), trainset=train)
    model.prompts.clear()
    with dspy.context(lm=lm()):
        assert best(ticket="no0 about topic0 ").answer == mesh.local(best)(ticket="no0 about topic0 ").answer == "team0"
    assert formats_in(model) == {"compact"}
    assert not mesh.dspy_statistics().get("changed")
