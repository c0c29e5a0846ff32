"""The prompt that asks for a new instruction, and the parser of its response.

A searching process need not have DSPy. So a worker of a DSPy program renders the prompt of DSPy's proposer once, with
placeholders, and the search fills them in.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from gepa.strategies.instruction_proposal import InstructionProposalSignature

from meshnode.optimization.reflective import INSTRUCTIONS_HERE, RECORDS_HERE, Messages

_JSON_RESPONSE = re.compile(r'\{\s*"new_instruction"\s*:')
_INVALID_ESCAPE = re.compile(r'(\\["\\/bfnrt]|\\u[0-9a-fA-F]{4})|\\')


def messages_for(template: Messages | None, instructions: str, records: Sequence[Mapping[str, Any]]) -> Messages:
    """Return DSPy's prompt, or without a template the library's. The last message has the records."""
    if template is None:
        fields = {"current_instruction_doc": instructions, "dataset_with_feedback": records}
        return [{"role": "user", "content": str(InstructionProposalSignature.prompt_renderer(fields))}]
    values = {INSTRUCTIONS_HERE: instructions, RECORDS_HERE: json.dumps(records, ensure_ascii=False)}
    placeholder = re.compile("|".join(values))
    return [{**one, "content": placeholder.sub(lambda found: values[found[0]], one["content"])} for one in template]


def instruction_in(response: str) -> str:
    """Return the instruction in a response to either prompt, or an empty string."""
    if (found := _JSON_RESPONSE.search(response)) is None:
        return InstructionProposalSignature.output_extractor(response.strip())["new_instruction"]
    repaired = _INVALID_ESCAPE.sub(lambda escape: escape[1] or "\\\\", response[found.start() :])  # as in "\d+"
    with suppress(ValueError, RecursionError):
        if isinstance(text := json.JSONDecoder(strict=False).raw_decode(repaired)[0]["new_instruction"], str):
            return text.strip()
    return ""
