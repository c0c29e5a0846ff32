"""The prompt that asks for a new instruction, and the parser of its response. All functions block."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from gepa.strategies.instruction_proposal import InstructionProposalSignature

Messages = list[dict[str, Any]]


class GepaProposer:
    """The proposer of the `gepa` library, which DSPy 3.4 also uses."""

    def messages(self, instructions: str, records: Sequence[Mapping[str, Any]]) -> Messages:
        """Return the chat messages. The last one has the records, as a string."""
        fields = {"current_instruction_doc": instructions, "dataset_with_feedback": records}
        return [{"role": "user", "content": str(InstructionProposalSignature.prompt_renderer(fields))}]

    def instruction_in(self, response: str) -> str:
        """Return the new instruction, or an empty string."""
        return InstructionProposalSignature.output_extractor(response.strip())["new_instruction"]


class DspyProposer(GepaProposer):
    """The default proposer of `dspy.GEPA` since DSPy 3.5. The request goes through the mesh instead of a `dspy.LM`."""

    def __init__(self) -> None:
        from dspy.adapters.base import prompt_to_openai_messages
        from dspy.teleprompt.gepa.instruction_proposal import InstructionProposer

        proposer = InstructionProposer()
        self._adapter, self._signature = proposer.adapter, proposer.propose.signature
        self._as_messages = prompt_to_openai_messages

    def messages(self, instructions: str, records: Sequence[Mapping[str, Any]]) -> Messages:
        """Return the messages that DSPy would send."""
        inputs = {"current_instruction": instructions, "examples_with_feedback": records}
        return list(self._as_messages(self._adapter.format(self._signature, [], inputs)))

    def instruction_in(self, response: str) -> str:
        """Return the new instruction. A resumed run may have stored responses to the library's prompt."""
        if '"new_instruction"' not in response and not response.lstrip().startswith("{"):
            return super().instruction_in(response)
        with suppress(Exception):  # DSPy raises its own, pydantic's and JSON errors
            return str(self._adapter.parse(self._signature, response)["new_instruction"]).strip()
        return ""


def proposer_for(*, is_dspy: bool) -> GepaProposer:
    """Return the proposer that `dspy.GEPA` would use in this process for a DSPy program, or else the library's."""
    if is_dspy:
        with suppress(ImportError):
            return DspyProposer()
    return GepaProposer()
