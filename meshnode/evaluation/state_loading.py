"""Loads a program's state from a mapping, JSON bytes, a JSON file or a compiled DSPy program.

The output of demo selection, with or without its proof, is read as the state {"demos": […]}.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from consensus.selection.agreement import Proof, check_proof
from consensus.selection.candidates import fields_of
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.node_identity import verify
from meshnode.core.text.json_text import from_json, to_json
from meshnode.errors import InvalidInput
from meshnode.programs.adapters import adapter_for

SELECTION = "meshnode_selection"  # in the metadata of a file from `demos select`
_PROOF_KEYS = frozenset({"mesh_id", "round_id", "validators", "candidates", "certificate"})
_SELECTION_KEYS = frozenset({"demos", "scores", "digest", "decided"})


def state_as_json(given: Any) -> bytes:
    """Return the state as JSON. Other bytes are not validated. Raises InvalidInput."""
    data = _serialized(given)
    if b'"certificate"' not in data and b'"decided"' not in data and f'"{SELECTION}"'.encode() not in data:
        return data
    state = _object(data, "the state")
    return to_json({"demos": _selected_demos(state, data)}) if _is_selection(state) else data


def state_as_object(given: Any) -> Mapping[str, Any]:
    """Return the state as a mapping. Raises InvalidInput."""
    if isinstance(given, Mapping) and not _is_selection(given):
        return given
    return _object(state_as_json(given), "the state")


def _is_selection(state: Mapping[str, Any]) -> bool:
    is_marked = isinstance(metadata := state.get("metadata"), Mapping) and SELECTION in metadata and "demos" in state
    return is_marked or state.keys() >= _PROOF_KEYS or state.keys() >= _SELECTION_KEYS


def _selected_demos(selection: Mapping[str, Any], data: bytes) -> Any:
    if "demos" in selection:
        return selection["demos"]
    try:  # earlier releases wrote only the proof
        return [fields_of(one.demo) for one in check_proof(from_json(data, Proof), verify)]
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
        return _read(Path(given))
    if (adapter := adapter_for(given)) is not None:
        return adapter.state_of(given)
    raise InvalidInput(
        f"the state is a {type(given).__name__}; give a dict, its JSON as bytes, the path of a JSON file, or a "
        "compiled dspy.Module"
    )


def _read(path: Path) -> bytes:
    try:
        data = path.read_bytes()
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
