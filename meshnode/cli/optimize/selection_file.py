"""Writes and verifies the file of a demo selection.

It has the demos, the keys of their proof and, for a DSPy program, the keys of its saved state. If those would replace
one of the others, they go only to the second file; see `result_file`.
"""

from __future__ import annotations

import codecs
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshnode.cli.optimize.result_file import needs_dspy_file, write_file, write_state
from meshnode.errors import InvalidInput
from meshnode.programs.prompt_format import COMPACT, PROMPT, in_format

if TYPE_CHECKING:
    from meshnode.optimization.demos import Selection


def write_selection(found: dict[str, Any], out: Path) -> Path | None:
    """Write a `Selection`, given as its JSON. Return the file that DSPy can load, if any. Raises MeshError."""
    from meshnode.evaluation.state_edits import aspect_digests, prompt_digests
    from meshnode.evaluation.state_loading import NOT_FOR_DSPY, SELECTION
    from meshnode.programs.dspy_state import predictors_in

    content, state = {"demos": found["demos"], **(found["proof"] or {})}, found.get("dspy_state") or {}
    if all(content.get(name, value) == value for name, value in state.items()):
        content |= state
    base = in_format(found.get("base") or {}, found.get("prompt"))
    if base.get(PROMPT) == COMPACT:
        content = {PROMPT: COMPACT, **content, "metadata": NOT_FOR_DSPY}
    about = {"hosts": found.get("hosts", {}), "held_out": found.get("held_out"), "inputs": found.get("inputs", [])}
    about["sizes"] = found.get("sizes", [])
    if found.get("has_base"):
        about["has_base"] = True
    about["has_dspy_file"] = needs_dspy_file(out, content, state)
    if base:
        about |= {"base": base, "models": {name: one["lm"] for name, one in predictors_in(state).items() if one["lm"]}}
    about["program"] = aspect_digests(state)
    about["digests"] = prompt_digests(content, {**base, "demos": found["demos"]})
    is_plain_state = not (state or found["proof"] or base)
    return write_file(out, content, state, {} if is_plain_state else {SELECTION: about})


def write_base(found: dict[str, Any], out: Path) -> None:
    """Write the base that a `Selection` has kept, as `optimize` does. The proof is of other demos, so it stays out."""
    from meshnode.programs.dspy_state import predictors_in
    from meshnode.programs.state_validation import MODEL

    base = found["base"]
    saved = None
    if found["dspy_state"]:
        lms = {name: one["lm"] for name, one in predictors_in(found["dspy_state"]).items()}
        saved = {"state": found["dspy_state"], "models": {base[MODEL]: lms} if MODEL in base else {}}
    write_state(base, out, saved)()


def read_selection(file: Path) -> Selection:
    """Verify a file's proof, and that meshnode and DSPy would load the demos that it selects. Raises InvalidInput."""
    import msgspec

    from consensus.selection.agreement import Proof
    from meshnode.cli.common.file_options import read_object
    from meshnode.core.decode_errors import UNDECODABLE
    from meshnode.evaluation.state_loading import SELECTION, dspy_file
    from meshnode.optimization.demos import of_proof
    from meshnode.optimization.demos.result import TriedSize
    from meshnode.optimization.results import HeldOut

    kinds = {
        "hosts": dict[str, str],
        "inputs": list[str],
        "held_out": HeldOut | None,
        "sizes": list[TriedSize],
        "has_base": bool,
        "base": dict[str, Any],
    }
    try:
        data = file.read_bytes().removeprefix(codecs.BOM_UTF8)
        content = msgspec.json.decode(data, type=dict)
        proof = msgspec.json.decode(data, type=Proof) if "certificate" in content else None
        about = msgspec.convert(msgspec.convert(content.get("metadata", {}), dict).get(SELECTION, {}), dict)
        unsigned = {name: msgspec.convert(about[name], kind) for name, kind in kinds.items() if name in about}
    except UNDECODABLE as error:
        raise InvalidInput(f"{file} is not a proof: {error}; give a file that `demos select --out` wrote") from None
    if proof is None:
        raise InvalidInput(
            f"{file} is not a proof; only demos that several nodes have selected have one, and a kept base has none"
        )
    chosen = of_proof(proof)
    if content.get("demos", chosen.demos) != chosen.demos or not _has_demos(content, chosen):
        raise InvalidInput(f"the demos in {file} differ from those that its proof selects")
    described = msgspec.structs.replace(chosen, **unsigned)
    prompt = content.get(PROMPT) or described.base.get(PROMPT)
    if (prompt == COMPACT) != (chosen.prompt == COMPACT):
        raise InvalidInput(f"the prompt format in {file} differs from the one that its proof selects")
    if about.get("has_dspy_file") and (second := dspy_file(file)).exists():
        state = read_object(second, "the file for DSPy", InvalidInput)
        if not _has_demos(state, chosen):
            raise InvalidInput(f"the demos in {second} differ from those that the proof in {file} selects")
    return msgspec.structs.replace(described, prompt=prompt)


def _has_demos(state: dict[str, Any], chosen: Selection) -> bool:
    from meshnode.programs.dspy_state import demos_by_predictor, predictors_in

    predictors = predictors_in(state)
    expected = demos_by_predictor(chosen.demos, predictors)
    return all(part.get("demos") == expected[name] for name, part in predictors.items())
