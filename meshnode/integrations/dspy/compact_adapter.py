"""The compact prompt format: a demo is a user turn and an assistant turn, without markers or reminders.

    system      Route the ticket.

                `team` must exactly match (no extra characters) one of: billing; shipping
                Reply with only the value of `team`.
    user        I was charged twice.
    assistant   billing

A turn with several fields has a line `name: value` for each. States name this format, so changing its text changes the
prompts of stored results.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any

import dspy

from meshnode.integrations.dspy.internals import field_texts

NOT_GIVEN = "not given"  # an output that a demo lacks, such as the reasoning of a labeled example
_BEFORE_RULE = "the value you produce "  # in DSPy's note on an output's type


class CompactAdapter(dspy.Adapter):
    """Writes and parses the compact format, for one call. outputs: those that its prompt has asked for."""

    def __init__(self) -> None:
        super().__init__()
        self.outputs: Mapping[str, Any] = {}
        self._texts = field_texts()

    def format_system_message(self, signature: Any) -> str:
        """Return the instructions, the descriptions of the fields, their allowed values, and the form of the reply."""
        self.outputs = signature.output_fields
        lines = [signature.instructions, ""]
        for name, field in signature.fields.items():
            notes = map(field.json_schema_extra.get, ("desc", "constraints"))
            placeholder = f"${{{name}}}"  # DSPy's description of a field that has none
            lines += [f"`{name}`: {one}" for one in notes if one and one != placeholder]
            if rule := self._texts.describe_type(name, field).partition(_BEFORE_RULE)[2]:
                lines.append(f"`{name}` {rule}")
        form = "only the value" if len(self.outputs) == 1 else "a line in the form name: value for each"
        lines.append(f"Reply with {form} of {', '.join(f'`{name}`' for name in self.outputs)}.")
        return "\n".join(lines)

    def format_user_message_content(self, signature: Any, inputs: Mapping[str, Any], **_reminders: Any) -> str:
        """Return the turn with these inputs. A blank one keeps its label, because vendors reject an empty turn."""
        return self._turn(signature.input_fields, inputs)

    def format_assistant_message_content(self, signature: Any, outputs: Mapping[str, Any], **_placeholder: Any) -> str:
        """Return the turn with a demo's outputs."""
        fields = signature.output_fields
        return self._turn(fields, {name: outputs.get(name, NOT_GIVEN) for name in fields})

    def parse(self, signature: Any, completion: str) -> dict[str, Any]:
        """Return the typed outputs. Raises AdapterParseError, also if one is missing or repeated."""
        fields = signature.output_fields
        texts = _split_fields(completion, fields)
        try:
            values = {name: self._texts.parse_value(text, fields[name].annotation) for name, text in texts}
        except ValueError as error:
            raise dspy.AdapterParseError(type(self).__name__, signature, completion, str(error)) from None
        completed = self._texts.add_defaults(signature, values)
        if not texts or len(values) < len(texts) or len(completed) < len(fields):
            raise dspy.AdapterParseError(type(self).__name__, signature, completion, parsed_result=values)
        return completed

    def _turn(self, fields: Mapping[str, Any], values: Mapping[str, Any]) -> str:
        texts = {
            name: str(self._texts.format_value(field, values[name])) for name, field in fields.items() if name in values
        }
        if len(fields) == 1 and (bare := "".join(texts.values())).strip():
            return bare
        labels = labels_of(fields)  # a value's line that looks like one is indented
        return "\n".join(f"{name}: {labels.sub(r' \g<0>', text)}".rstrip() for name, text in texts.items())


def _split_fields(text: str, names: Collection[str]) -> list[tuple[str, str]]:
    """Return the name and the text of each field in a turn, in order; none if other text precedes them."""
    if len(names) == 1:
        return [(name, text.strip()) for name in names]
    preamble, *parts = labels_of(names).split(text.lstrip())
    if preamble:  # such as a code fence, whose end would become part of the last field
        return []
    return list(zip(parts[::2], map(str.strip, parts[1::2]), strict=True))


def labels_of(names: Collection[str]) -> re.Pattern[str]:
    """Return the pattern of the start of these fields. Its group is the name."""
    return re.compile(f"^({'|'.join(map(re.escape, names))}):", re.MULTILINE)
