"""A reflection on a DSPy program is the request that DSPy's own proposer sends."""

import json

import pytest

from meshnode.optimization.reflective.proposers import instruction_in, messages_for
from tests.meshnode.optimization.reflective.model import Dictionary

RECORDS = [{"Inputs": {"word": "cat"}, "Generated Outputs": {"answer": "?"}, "Feedback": "cat means pet."}]


@pytest.mark.slow
def test_the_messages_are_those_of_dspy(request):
    import dspy

    from meshnode.integrations.dspy import internals, worker

    if (template := worker.ServedProgram.find_reflection_prompt()) is None:
        pytest.skip("DSPy 3.4 uses the library's prompt")

    model = Dictionary()
    request.addfinalizer(model.close)
    with dspy.context(lm=dspy.LM("openai/big", api_base=model.base, api_key="made-up", cache=False)):
        assert internals.built_in_proposer()()({"p": "Define it."}, {"p": RECORDS}, ["p"]) == {"p": "cat means pet."}
    assert model.reflections == ["\n".join(one["content"] for one in messages_for(template, "Define it.", RECORDS))]


@pytest.mark.parametrize(
    ("response", "instruction"),
    [
        (json.dumps({"new_instruction": 'Use ```code``` and "\\".'}), 'Use ```code``` and "\\".'),
        ('Sure:\n```json\n{\n "new_instruction": "Match \\d+.\nBe brief."}\n```', "Match \\d+.\nBe brief."),
        ("Here:\n```\nBe brief.\n```", "Be brief."),
        ('{"new_instruction": "cut', ""),
        ('{"new_instruction": null}', ""),
        ("", ""),
    ],
)
def test_responses_to_either_prompt_are_read(response, instruction):
    assert instruction_in(response) == instruction
