"""Writes and verifies the file of a demo selection.

It has the demos, the keys of their proof and, for a DSPy program, the keys of its saved state. If those would replace
one of the others, the state goes to a second file, NAME.dspy.json.
"""

from __future__ import annotations

import codecs
import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshnode.errors import InvalidInput

if TYPE_CHECKING:
    from meshnode.optimization.demos import Selection


def write_selection(found: dict[str, Any], out: Path) -> Path | None:
    """Write a `Selection`, given as its JSON. Return the file that DSPy can load, if any. Raises MeshError."""
    from meshnode.cli.common.output_files import write_result
    from meshnode.core.host.atomic_files import is_stream
    from meshnode.evaluation.state_loading import SELECTION

    content, state = {"demos": found["demos"], **(found["proof"] or {})}, found.get("dspy_state") or {}
    has_conflict = any(content.get(name, value) != value for name, value in state.items())
    is_separate = bool(state) and (has_conflict or out.suffix != ".json") and not is_stream(out)
    if state or found["proof"]:  # or else the file is a plain state
        about = {"hosts": found.get("hosts", {}), "has_dspy_file": is_separate, "held_out": found.get("held_out")}
        content |= {} if has_conflict else state
        content["metadata"] = {**state.get("metadata", {}), SELECTION: about}
    write_result(out, json.dumps(content) + "\n")
    if is_separate:
        write_result(_dspy_file(out), json.dumps(state) + "\n")
        return _dspy_file(out)
    return out if state and not is_stream(out) else None


def read_selection(file: Path) -> Selection:
    """Verify a file's proof, and that meshnode and DSPy would load the demos that it selects. Raises InvalidInput."""
    import msgspec

    from consensus.selection.agreement import Proof
    from meshnode.cli.common.file_options import read_object
    from meshnode.core.decode_errors import UNDECODABLE
    from meshnode.evaluation.state_loading import SELECTION
    from meshnode.optimization.demos import of_proof

    class About(msgspec.Struct):
        hosts: dict[str, str] = {}
        has_dspy_file: bool = False

    try:
        data = file.read_bytes().removeprefix(codecs.BOM_UTF8)
        proof, content = msgspec.json.decode(data, type=Proof), msgspec.json.decode(data)
        about = msgspec.convert(msgspec.convert(content.get("metadata", {}), dict).get(SELECTION, {}), About)
    except UNDECODABLE as error:
        raise InvalidInput(f"{file} is not a proof: {error}") from None
    chosen = of_proof(proof)
    if content.get("demos", chosen.demos) != chosen.demos or not _has_demos(content, chosen):
        raise InvalidInput(f"the demos in {file} differ from those that its proof selects")
    if about.has_dspy_file and (second := _dspy_file(file)).exists():
        state = read_object(second, "the file for DSPy", InvalidInput)
        if not _has_demos(state, chosen):
            raise InvalidInput(f"the demos in {second} differ from those that the proof in {file} selects")
    return msgspec.structs.replace(chosen, hosts=about.hosts)


def _has_demos(state: dict[str, Any], chosen: Selection) -> bool:
    from meshnode.optimization.demos.dspy_state import demos_by_predictor, predictors_in

    predictors = predictors_in(state)
    expected = demos_by_predictor(chosen.demos, predictors)
    return all(part.get("demos") == expected[name] for name, part in predictors.items())


def _dspy_file(file: Path) -> Path:
    return file.with_suffix(".dspy.json")
