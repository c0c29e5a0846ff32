"""Loads a program's state from a mapping, JSON bytes, a JSON file or a compiled DSPy program.

This is the reader of all result files; `meshnode.cli.optimize.result_file` writes them. It returns the state that was
scored: for a demo selection, with or without its proof, the base with {"demos": […]}; for an optimization, the file
without the keys that were added for DSPy.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from consensus.selection.agreement import Proof, check_proof
from consensus.selection.candidates import fields_of
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.node_identity import verify
from meshnode.core.run_warnings import warn
from meshnode.core.text.json_text import from_json, to_json
from meshnode.core.text.text_files import decode, path_of
from meshnode.errors import InvalidInput
from meshnode.evaluation.state_edits import FileNotes, differing_aspects, prompt_digests
from meshnode.programs.adapters import adapter_for
from meshnode.programs.dspy_state import predictors_in
from meshnode.programs.prompt_format import PROMPT, in_format, state_of_sequence

SELECTION = "meshnode_selection"  # in the metadata of a file from `demos select`
OPTIMIZATION = "meshnode_optimization"  # in that of a DSPy program's file from `optimize`
#: With this metadata, DSPy's `load` raises a KeyError with the text, instead of loading a part of the state.
NOT_FOR_DSPY = {"dependency_versions": {"load this file with meshnode.dspy.load": ""}}
_PROOF_KEYS = frozenset({"mesh_id", "round_id", "validators", "candidates", "certificate"})
_SELECTION_KEYS = frozenset({"demos", "scores", "digest", "decided"})
_MARKS = [f'"{key}"'.encode() for key in ("certificate", "decided", SELECTION, OPTIMIZATION)]


def state_as_json(given: Any) -> bytes:
    """Return the state as JSON. Other bytes are not validated. Warns of one-sided edits. Raises InvalidInput."""
    data = _serialized(given)
    if not any(mark in data for mark in _MARKS):
        return data
    content = _object(data, "the state")
    if _is_selection(content) and content.get("kept_base"):  # the JSON of a `Selection`
        return to_json(_notes(content).base)
    if _is_selection(content):
        notes = _notes_in(content, SELECTION) or _notes(content)
        state = notes.base | _selected(content, data)
    elif (found := _notes_in(content, OPTIMIZATION)) is not None:
        notes = found
        state = {name: value for name, value in content.items() if name not in notes.added} | notes.base
    else:
        return data
    _check_edits(content, state, notes)
    if isinstance(given, str | os.PathLike):
        _check_dspy_file(path_of(Path(given)), state, notes)
    return to_json(state)


def dspy_file(file: Path) -> Path:
    """Return the name of the second file, which a result has if DSPy cannot read the first."""
    return file.with_suffix(".dspy.json")


def _check_edits(content: Mapping[str, Any], state: Mapping[str, Any], notes: FileNotes) -> None:
    metadata = content.get("metadata")
    if isinstance(metadata, Mapping) and NOT_FOR_DSPY.items() <= metadata.items():
        return
    differing = differing_aspects(content, state, notes)
    if notes.digests is not None and (differing or not notes.program):
        own, for_dspy = prompt_digests(content, state)
        if notes.digests[0] == own and notes.digests[1] != for_dspy:
            raise InvalidInput(
                "only the part of the state that DSPy reads has been edited; load it in DSPy, and give the file that "
                "`program.save` then writes"
            )
        if notes.digests[0] != own and notes.digests[1] == for_dspy and predictors_in(content):
            differing = differing or ["prompts"]
    if differing:
        warn(
            f"the state's file was edited, so meshnode and DSPy differ in its {' and '.join(differing)}: meshnode uses "
            "the top-level keys, and DSPy each predictor's part; make them agree, or load the file in DSPy and save it"
        )


def _check_dspy_file(file: Path, state: Mapping[str, Any], notes: FileNotes) -> None:
    if file.suffix == ".json" and not notes.has_dspy_file:
        return
    second = dspy_file(file)
    try:
        content = _object(_read(second), "the state")
    except InvalidInput:  # DSPy cannot load it either
        return
    if differing := differing_aspects(content, state, notes):
        warn(
            f"{file.name} and its copy for DSPy, {second.name}, differ in their {' and '.join(differing)}; make them "
            f"agree, or give {second.name} instead"
        )


def state_as_object(given: Any) -> Mapping[str, Any]:
    """Return the state as a mapping. Raises InvalidInput."""
    if isinstance(given, Mapping) and not _is_selection(given) and _notes_in(given, OPTIMIZATION) is None:
        return given
    return _object(state_as_json(given), "the state")


def state_and_models(given: Any) -> tuple[Mapping[str, Any], dict[str, dict[str, Any]]]:
    """Return the state, and the `FileNotes.models` of its file. Raises InvalidInput."""
    content = _object(_serialized(given), "the state")
    notes = _notes_in(content, OPTIMIZATION) or _notes_in(content, SELECTION) or FileNotes()
    state = state_as_object(given)
    return state, notes.models_for(state)


def _notes_in(content: Mapping[str, Any], kind: str) -> FileNotes | None:
    metadata = content.get("metadata")
    return _notes(metadata[kind]) if isinstance(metadata, Mapping) and kind in metadata else None


def _notes(value: Any) -> FileNotes:
    try:
        return msgspec.convert(value, FileNotes)
    except msgspec.ValidationError as error:
        raise InvalidInput(f"the state's metadata is invalid ({error}); use the file as it was written") from None


def _is_selection(state: Mapping[str, Any]) -> bool:
    is_marked = "demos" in state and _notes_in(state, SELECTION) is not None
    return is_marked or state.keys() >= _PROOF_KEYS or state.keys() >= _SELECTION_KEYS


def _selected(selection: Mapping[str, Any], data: bytes) -> dict[str, Any]:
    """Return the demos and the format of a selection's file, its JSON, or its bare proof."""
    if "demos" in selection:
        return in_format({"demos": selection["demos"]}, selection.get(PROMPT) or selection.get("prompt"))
    try:  # earlier releases wrote only the proof
        return state_of_sequence([fields_of(one.demo) for one in check_proof(from_json(data, Proof), verify)])
    except (ValueError, *UNDECODABLE) as error:
        raise InvalidInput(f"the state is an invalid proof of demo selection: {error}") from None


def _serialized(given: Any) -> bytes:
    if isinstance(given, bytes | bytearray | memoryview):
        return bytes(given)
    if isinstance(given, Mapping):
        try:
            return to_json(dict(given))
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidInput(f"a state must be JSON-serializable: {error}") from None
    if isinstance(given, str | os.PathLike):
        return _read(path_of(Path(given)))
    if (adapter := adapter_for(given)) is not None:
        return adapter.state_of(given)
    raise InvalidInput(
        f"the state is a {type(given).__name__}; give a dict, its JSON as bytes, the path of a JSON file, or a "
        "compiled dspy.Module"
    )


def _read(path: Path) -> bytes:
    try:
        data = decode(path.read_bytes(), f"the state in {path}", error=InvalidInput).encode()
    except OSError as error:
        raise InvalidInput(f"cannot read the state from {path}: {error.strerror or error}") from None
    _object(data, f"the state in {path}")
    return data


def _object(data: bytes, label: str) -> dict[str, Any]:
    try:
        value: dict[str, Any] = from_json(data, dict[str, Any])
    except UNDECODABLE as error:
        raise InvalidInput(f"{label} is not a JSON object ({error})") from None
    return value
