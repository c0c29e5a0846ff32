"""A reflection on a DSPy program is the request that DSPy's own proposer sends."""

import json

import pytest

from meshnode.optimization.reflective.proposers import GepaProposer, proposer_for
from tests.meshnode.optimization.reflective.model import Dictionary

RECORDS = [{"Inputs": {"word": "cat"}, "Generated Outputs": {"answer": "?"}, "Feedback": "cat means pet."}]


@pytest.fixture
def dspys():
    if type(proposer := proposer_for(is_dspy=True)) is GepaProposer:
        pytest.skip("DSPy 3.4 uses the library's proposer")
    return proposer


@pytest.mark.slow
def test_the_messages_are_those_of_dspy(dspys, request):
    import dspy
    from dspy.teleprompt.gepa.instruction_proposal import InstructionProposer

    model = Dictionary()
    request.addfinalizer(model.close)
    with dspy.context(lm=dspy.LM("openai/big", api_base=model.base, api_key="made-up", cache=False)):
        assert InstructionProposer()({"p": "Define it."}, {"p": RECORDS}, ["p"]) == {"p": "cat means pet."}
    assert model.reflections == ["\n".join(one["content"] for one in dspys.messages("Define it.", RECORDS))]


@pytest.mark.slow
def test_responses_to_either_prompt_are_read(dspys):
    fenced = json.dumps({"new_instruction": "Use ```code``` blocks."})
    responses = [fenced, "Here:\n```\nBe brief.\n```", '{"other": 1}', ""]
    assert [dspys.instruction_in(one) for one in responses] == ["Use ```code``` blocks.", "Be brief.", "", ""]
