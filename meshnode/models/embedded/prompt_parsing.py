"""Parses the embedded model's prompt formats: few-shot text, DSPy's ChatAdapter and XMLAdapter, and compact turns.

Plain: the whole prompt is the last user message. Its last line is the output label without a value. Each earlier line
with that label and a value ends one demonstration.

    Name the module.                        <- text before the first input label is ignored

    Docstring: Parse a JSON document.       <- the input label is the one the question starts with
    Module: json

    Docstring: Send a mail.
    Module:                                 <- the question; the response is the one-line value

ChatAdapter (dspy 3.x, adapters/chat_adapter.py): demonstrations are user/assistant pairs of `[[ ## field ## ]]` blocks.
The last user message names the outputs after "Respond with the corresponding output fields". The response uses the same
blocks and ends with `[[ ## completed ## ]]`. Output types come from the notes in the system message.

XMLAdapter (DSPy's default since 3.5, adapters/xml_adapter.py): the same pairs, with `<field>` tags on their own lines.
The outputs follow "Output format (replace placeholders):". Scalar types come from the system message's numbered list.

Compact (`meshnode.integrations.dspy.compact_adapter`): the same pairs, as bare values or `name: value` lines. The
system message ends by naming the outputs.

DSPy's JSONAdapter, tool calls and images are unsupported; such prompts are treated as plain text.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise
from typing import Literal

UNKNOWN = "unknown"

_FIELD = re.compile(r"^\[\[ ## (\w+) ## \]\][ \t]*\n?", re.MULTILINE)
_MARKER = re.compile(r"`\[\[ ## (\w+) ## \]\]`")
_TAIL = "Respond with the corresponding output fields, starting with the field "
_NOTE = re.compile(r"^\{(\w+)\}[ \t]+# note: the value you produce (.+)$", re.MULTILINE)
_ELEMENT = re.compile(r"^<([\w.-]+)>\n(.*?)\n?</\1>$", re.MULTILINE | re.DOTALL)
_FORMAT = "Output format (replace placeholders):\n"
_TYPE = re.compile(r"^\d+\. `(\w+)` \((int|float|bool)\)", re.MULTILINE)
_PLAIN_DEFAULTS = {"int": "0", "float": "0.0", "bool": "False"}
_COMPACT_OUTPUTS = re.compile(r"\nReply with [a-z: ]+ of (`.+`)\.\Z")
_COMPACT_NOTE = re.compile(r"^`(\w+)` (must .+)$", re.MULTILINE)
_LABELED_LINE = re.compile(r"^(\w+):", re.MULTILINE)
_ABSENT = ("", "Not supplied for this particular example.", "not given")
_REASONING = frozenset({"reasoning", "rationale"})
_OUTPUT_LABEL = re.compile(r"([A-Z][\w -]{0,39}:)[ \t]*")
_LABEL = re.compile(r"[A-Z][\w -]{0,39}:")


@dataclass(frozen=True, slots=True)
class Message:
    """One chat message: its role ("system", "user", "assistant", …) and its text."""

    role: str
    text: str


@dataclass(frozen=True, slots=True)
class Demonstration:
    """One solved example of the prompt: the question's text, and each output field's value that was supplied."""

    question: str
    answers: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Prompt:
    """A parsed prompt. `defaults` maps each output field, in order, to its fallback value."""

    form: Literal["plain", "chat_adapter", "xml_adapter", "compact"]
    demonstrations: tuple[Demonstration, ...] = ()
    question: str = ""
    defaults: Mapping[str, str] = field(default_factory=lambda: {"": UNKNOWN})


def read(messages: Sequence[Message]) -> Prompt:
    """Parse the demonstrations and the question. An unrecognized format yields no demonstrations."""
    last_user = next((index for index in reversed(range(len(messages))) if messages[index].role == "user"), None)
    if last_user is None:
        return Prompt("plain")
    body, tail_found, tail = messages[last_user].text.rpartition(_TAIL)
    outputs = [name for name in _MARKER.findall(tail) if name != "completed"] if tail_found else []
    if outputs:
        return _read_chat_adapter(messages[:last_user], body, outputs)
    body, format_found, wanted = messages[last_user].text.rpartition(_FORMAT)
    if format_found and (fields := dict(_ELEMENT.findall(wanted))):
        return _read_xml_adapter(messages[:last_user], body, fields)
    if messages[0].role == "system" and (named := _COMPACT_OUTPUTS.search(messages[0].text)):
        return _read_compact(messages[:last_user], messages[last_user].text, named[1].replace("`", "").split(", "))
    return _read_plain(messages[last_user].text)


def write(prompt: Prompt, answers: Mapping[str, str], why: str) -> str:
    """Format the response to match the prompt. The sentence `why` fills any reasoning fields."""
    if prompt.form == "plain" or (prompt.form == "compact" and len(answers) == 1):
        return next(iter(answers.values()))
    # ChainOfThought asks for a "plan" in the newer form.
    reasoning = _REASONING if prompt.form == "chat_adapter" else _REASONING | {"plan"}
    values = {name: why if name in reasoning else value for name, value in answers.items()}
    if prompt.form == "compact":
        return "\n".join(f"{name}: {value}" for name, value in values.items())
    if prompt.form == "xml_adapter":
        return "\n\n".join(f"<{name}>\n{value}\n</{name}>" for name, value in values.items())
    return "\n\n".join(f"[[ ## {name} ## ]]\n{value}" for name, value in (values | {"completed": ""}).items()).rstrip()


def _read_chat_adapter(before: Sequence[Message], body: str, outputs: list[str]) -> Prompt:
    notes = {name: note for message in before if message.role == "system" for name, note in _NOTE.findall(message.text)}
    defaults = {name: _default(notes.get(name, "")) for name in outputs}
    return Prompt("chat_adapter", _solved(before, _blocks, defaults), _joined(_blocks(body)), defaults)


def _read_xml_adapter(before: Sequence[Message], body: str, fields: Mapping[str, str]) -> Prompt:
    types = {name: kind for message in before if message.role == "system" for name, kind in _TYPE.findall(message.text)}
    defaults = {}
    for name, placeholder in fields.items():
        if note := _NOTE.search(placeholder):
            defaults[name] = _default(note[2])
        elif placeholder.startswith("<"):  # a list's items, or an object's fields
            defaults[name] = "[]" if placeholder.startswith("<item>") else "{}"
        else:
            defaults[name] = _PLAIN_DEFAULTS.get(types.get(name, ""), UNKNOWN)
    return Prompt("xml_adapter", _solved(before, _elements, defaults), _joined(_elements(body)), defaults)


def _read_compact(before: Sequence[Message], body: str, outputs: list[str]) -> Prompt:
    def fields_of(text: str) -> dict[str, str]:
        return (_blocks(text, _LABELED_LINE) if len(outputs) > 1 else {}) or {outputs[0]: text.strip()}

    notes = dict(_COMPACT_NOTE.findall(before[0].text))
    defaults = {name: _default(notes.get(name, "")) for name in outputs}
    return Prompt("compact", _solved(before, fields_of, defaults), _joined(fields_of(body)), defaults)


def _solved(
    before: Sequence[Message], fields_of: Callable[[str], dict[str, str]], outputs: Mapping[str, str]
) -> tuple[Demonstration, ...]:
    found = []
    for user, assistant in pairwise(before):
        if user.role == "user" and assistant.role == "assistant":
            answers = {name: value for name, value in fields_of(assistant.text).items() if name in outputs}
            if answers:
                found.append(Demonstration(_joined(fields_of(user.text)), answers))
    return tuple(found)


def _elements(text: str) -> dict[str, str]:
    return {name: value for name, raw in _ELEMENT.findall(text) if (value := raw.strip()) not in _ABSENT}


def _blocks(text: str, marker: re.Pattern[str] = _FIELD) -> dict[str, str]:
    _, *parts = marker.split(text)
    pairs = zip(parts[::2], parts[1::2], strict=True)
    return {name: value for name, raw in pairs if (value := raw.strip()) not in _ABSENT and name != "completed"}


def _joined(fields: Mapping[str, str]) -> str:
    return "\n".join(fields.values())


def _default(note: str) -> str:
    """Return a default of the type that a DSPy note requires (see translate_field_type in adapters/utils.py)."""
    rule, _, rest = note.partition(": ")
    match rule.split("(")[0].strip():
        case "must be True or False":
            return "False"
        case "must be a single int value":
            return "0"
        case "must be a single float value":
            return "0.0"
        case "must be one of" | "must exactly match":
            return rest.split(";")[0].strip()
        case "must adhere to the JSON schema":
            with contextlib.suppress(ValueError, AttributeError):
                return {"array": "[]", "object": "{}"}.get(json.loads(rest).get("type"), UNKNOWN)
    return UNKNOWN


def _read_plain(text: str) -> Prompt:
    body, _, last_line = f"\n{text.rstrip()}".rpartition("\n")
    output_label = _OUTPUT_LABEL.fullmatch(last_line)
    if output_label is None:
        return Prompt("plain", question=text)
    output = output_label[1]
    shown_end = _end_of_solved(body, output)
    question = body[shown_end:].strip()
    first = _LABEL.match(question)
    label = first[0] if first else ""
    return Prompt("plain", _demonstrations(body[:shown_end], label, output), question.removeprefix(label).strip())


def _end_of_solved(body: str, output: str) -> int:
    """Return the end offset of the last line with the output label and a value, or 0."""
    start = len(body)
    while (start := body.rfind(f"\n{output}", 0, start)) != -1:
        line = body[start + 1 :].partition("\n")[0]
        if line.removeprefix(output).strip():
            return start + 1 + len(line)
    return 0


@lru_cache(maxsize=64)  # evaluation shows the same demonstrations with every question
def _demonstrations(shown: str, label: str, output: str) -> tuple[Demonstration, ...]:
    """Split plain few-shot text into demonstrations at the input and output labels."""
    # Text before the first input label is the instruction, not part of a demonstration.
    begin = re.compile(rf"^{re.escape(label)}", re.MULTILINE)
    start = 0
    found = []
    for solved in re.finditer(rf"^{re.escape(output)}[ \t]*(\S.*)$", shown, re.MULTILINE):
        block = shown[start : solved.start()]
        begins = begin.search(block) if label else None
        found.append(Demonstration(block[begins.end() if begins else 0 :].strip(), {"": solved[1].strip()}))
        start = solved.end()
    return tuple(found)
