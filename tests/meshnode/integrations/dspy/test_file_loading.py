"""The edges of result files; `tests/acceptance/test_result_files.py` crosses their producers and consumers."""

import json

import dspy
import msgspec
import pytest

from meshnode.cli.optimize.result_file import write_state
from meshnode.cli.optimize.selection_file import write_selection
from meshnode.dspy import load
from meshnode.errors import InvalidInput
from meshnode.evaluation.state_loading import state_as_object
from meshnode.integrations.dspy.report import loading_advice
from meshnode.integrations.dspy.worker import ServedProgram
from meshnode.optimization.results import best_state
from meshnode.optimization.search_space import Candidate, Trial
from meshnode.programs.dspy_state import predictors_in
from tests.acceptance.result_programs import PROGRAMS
from tests.meshnode.integrations.dspy.state_files import DEMOS, STATE, bare, described, thinks, write

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]

OWN, ELSEWHERE = "http://127.0.0.1:9/v1", "http://127.0.0.1:7/v1"


def saved_with(tmp_path, lm, **edits):
    (program := bare()).set_lm(lm)
    program.save(path := tmp_path / "saved.json")
    content = json.loads(path.read_text())
    path.write_text(json.dumps(content | {"lm": content["lm"] | edits}))
    return path


@pytest.mark.parametrize("build", [bare, thinks])
def test_a_file_keeps_the_keys_of_earlier_releases_and_reads_as_the_scored_state(tmp_path, capsys, build):
    state = STATE | {"variables": {"tone": "very dry"}}
    path = write(state, tmp_path / "best.json", build())
    assert json.loads(path.read_text()).items() >= state.items()
    assert state_as_object(path) == state
    assert "meshnode vars set tone 'very dry'" in capsys.readouterr().err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_file_of_an_earlier_optimization_loads(tmp_path, encoding):
    (path := tmp_path / "best.json").write_text(json.dumps(STATE | {"mesh_model": "small"}), encoding)
    loaded = load(thinks(), path).predict
    assert (loaded.signature.instructions, list(map(dict, loaded.demos))) == ("Say it.", DEMOS)
    assert loaded.lm.model == "mesh/small"


def test_another_suffix_gets_a_second_file(tmp_path, capsys):
    write(STATE, tmp_path / "best.txt", program := thinks())
    assert f'program.load("{tmp_path}/best.dspy.json")' in capsys.readouterr().err
    program.load(tmp_path / "best.dspy.json")
    assert program.predict.demos == DEMOS


def test_a_model_of_an_unknown_server_needs_the_mesh(tmp_path, capsys):
    path = write({"mesh_model": "own"}, tmp_path / "best.json", program := bare())
    assert f'after meshnode.connect(), load the state with: program.load("{path}")' in capsys.readouterr().err
    program.load(path)
    assert program.lm.model == "mesh/own"


def test_the_best_state_of_a_checkpoint_loads_in_dspy(tmp_path):
    candidates = [Candidate({}, saved_program=described(program := thinks())), Candidate(STATE)]
    trials = [Trial(number=at, candidate=one, score=at, examples=1) for at, one in enumerate(candidates)]
    best = msgspec.to_builtins(best_state(msgspec.json.decode(msgspec.json.encode(trials), type=list[Trial])))
    write_state(best["state"], tmp_path / "best.json", best["saved_program"])
    program.load(tmp_path / "best.json")
    assert program.predict.signature.instructions == "Say it."


def test_a_selection_keeps_the_state_that_it_was_scored_in(tmp_path):
    found = {"demos": DEMOS, "proof": None, "base": {"instructions": "Say it."}}
    write_selection(found, tmp_path / "demos.json")
    assert state_as_object(tmp_path / "demos.json") == STATE
    assert state_as_object(found | {"scores": [], "digest": "", "decided": "local"}) == STATE


def test_a_file_brings_no_address_or_key(tmp_path):
    own = dspy.LM("openai/tiny", api_base=OWN, api_key="own")
    path = saved_with(tmp_path, own.copy(api_base=ELSEWHERE, temperature=0.5))
    on_a_node = ServedProgram(bare(), [own]).with_state(path.read_bytes())._module
    path = saved_with(tmp_path, on_a_node.lm, api_base=ELSEWHERE, api_key="foreign")
    with dspy.context(lm=own):
        in_a_script = load(bare(), path)
    for lm in (on_a_node.lm, in_a_script.lm):
        assert (lm.kwargs["api_base"], lm.kwargs["api_key"], lm.kwargs["temperature"]) == (OWN, "own", 0.5)
    with dspy.context(lm=None):
        assert not load(bare(), path).lm.kwargs.keys() & {"api_base", "api_key"}
    with pytest.raises(InvalidInput, match="api_key"):
        ServedProgram(bare(), [own]).with_state(path.read_bytes())


def test_another_model_at_the_configured_address_is_called_there(tmp_path):
    big = dspy.LM("openai/big", api_base=OWN, api_key="own")
    with dspy.context(lm=big.copy(model="openai/small")):
        lm = load(bare(), saved_with(tmp_path, big)).lm
    assert (lm.model, lm.kwargs["api_base"], lm.kwargs["api_key"]) == ("openai/big", OWN, "own")
    assert "program.load(FILE, allow_unsafe_lm_state=True)" in loading_advice(bare(), big)
    assert "save_program=True" in loading_advice(PROGRAMS["frozen"](), big)


def test_a_node_takes_further_settings_only_from_its_own_model(tmp_path):
    own = dspy.LM("openai/gpt-5", max_tokens=16000, extra_body={"a": 1})
    served = ServedProgram(bare(), [own])
    assert served.with_state(saved_with(tmp_path, own).read_bytes())._module.lm.kwargs.items() <= own.kwargs.items()
    with pytest.raises(InvalidInput, match="extra_body"):
        served.with_state(saved_with(tmp_path, own, extra_body={"a": 2}).read_bytes())
    with pytest.raises(InvalidInput, match="'openai/gpt-5' is not available"):
        ServedProgram(bare(), []).with_state(saved_with(tmp_path, dspy.LM("openai/gpt-5")).read_bytes())


def test_the_file_of_another_program_is_refused(tmp_path):
    thinks().save(tmp_path / "other.json")
    with pytest.raises(InvalidInput, match="load it into the program that it was written for"):
        load(PROGRAMS["two"](), tmp_path / "other.json")


@pytest.mark.parametrize("name", ["bare", "thinks"])
def test_an_edit_that_meshnode_would_ignore_is_rejected(tmp_path, name):
    content = json.loads(write(STATE, tmp_path / "best.json", PROGRAMS[name]()).read_text())
    next(iter(predictors_in(content).values()))["signature"]["instructions"] = "Shout it."
    with pytest.raises(InvalidInput, match="only the part of the state that DSPy reads"):
        state_as_object(content)
    assert state_as_object(content | {"instructions": "Shout it."})["instructions"] == "Shout it."
