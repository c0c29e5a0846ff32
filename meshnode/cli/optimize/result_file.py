"""Writes the file of an optimization or a demo selection, and prints the line that loads it in DSPy.

The file has the result's own keys and, for a DSPy program, those that its `save` would write. The metadata tells
`meshnode.evaluation.state_loading` which are which. DSPy's keys also go to a second file, NAME.dspy.json, if DSPy could
not read them from the first.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from meshnode.cli.common.output import print_status
from meshnode.cli.common.warning_output import print_warning
from meshnode.programs.prompt_format import COMPACT, PROMPT


def write_state(
    state: dict[str, Any], out: Path | None, saved_program: Mapping[str, Any] | None = None
) -> Callable[[], None]:
    """Write an optimization's state, if there is a file, and return a function that prints how to load it.

    saved_program: the JSON of a `SavedProgram`.
    """
    from meshnode.evaluation.state_edits import aspect_digests, prompt_digests
    from meshnode.evaluation.state_loading import NOT_FOR_DSPY, OPTIMIZATION
    from meshnode.programs.dspy_state import SavedProgram, for_dspy
    from meshnode.programs.state_validation import MODEL

    if out is None:
        return lambda: None
    if saved_program is None and state.get(PROMPT) != COMPACT:
        write_file(out, state, None, {}, indent=2)
        return partial(print_status, f"the state is in {out}")
    saved = SavedProgram() if saved_program is None else SavedProgram(saved_program["state"], saved_program["models"])
    dspy_state = for_dspy(saved, state)
    keys = dspy_state or {"metadata": NOT_FOR_DSPY}
    notes = {
        "added": [name for name in keys if name not in state],
        "base": {
            name: state[name] for name in keys if name in state and (name == "metadata" or state[name] != keys[name])
        },
        "program": aspect_digests(saved.state),
        "model": state.get(MODEL),
        "models": saved.models.get(state.get(MODEL, ""), {}),
        "digests": prompt_digests({**state, **keys}, state),
    }
    loadable = write_file(out, {**state, **keys}, dspy_state, {OPTIMIZATION: notes}, indent=2)
    return partial(print_loading, out, loadable, dspy_state, state)


def write_file(
    out: Path,
    content: dict[str, Any],
    dspy_state: dict[str, Any] | None,
    notes: dict[str, Any],
    indent: int | None = None,
) -> Path | None:
    """Write content with these notes in its metadata. Return the file for DSPy, if any. Raises MeshError."""
    from meshnode.cli.common.output_files import write_result
    from meshnode.core.host.atomic_files import is_stream
    from meshnode.evaluation.state_loading import dspy_file

    def write(path: Path, value: dict[str, Any]) -> None:
        write_result(path, json.dumps(value, ensure_ascii=indent is None, indent=indent) + "\n")

    write(out, content | ({"metadata": {**content.get("metadata", {}), **notes}} if notes else {}))
    if not dspy_state or is_stream(out):
        return None
    if not needs_dspy_file(out, content, dspy_state):
        return out
    write(dspy_file(out), dspy_state)
    return dspy_file(out)


def needs_dspy_file(out: Path, content: Mapping[str, Any], dspy_state: Mapping[str, Any]) -> bool:
    """Return whether `write_file` puts DSPy's keys into a second file."""
    from meshnode.core.host.atomic_files import is_stream

    is_readable = out.suffix == ".json" and dspy_state.items() <= content.items()
    return bool(dspy_state) and not is_readable and not is_stream(out)


def print_loading(
    out: Path, loadable: Path | None, dspy_state: Mapping[str, Any] | None, state: Mapping[str, Any]
) -> None:
    """Print how a DSPy program gets into this state. loadable: the result of `write_file`."""
    from meshnode.core.host.atomic_files import is_stream
    from meshnode.programs.dspy_state import predictors_in
    from meshnode.programs.state_validation import MODEL

    if is_stream(out):
        return
    with_meshnode = f"program = meshnode.dspy.load(program, {_quoted(out)})"
    parts = predictors_in(dspy_state or {})
    models = {str(one["lm"].get("model")) for one in parts.values() if one.get("lm")}
    skipped = [name for name, one in predictors_in(state).items() if one.get("lm") and name not in parts]
    if loadable is not None and skipped:
        print_warning(f"DSPy's `load` skips the compiled {', '.join(skipped)}; to set its model, use: {with_meshnode}")
    if loadable is None:
        print_status(f"plain DSPy cannot load this state; import meshnode.dspy, and use: {with_meshnode}")
    elif on_mesh := sorted(one for one in models if one.startswith("mesh/")):
        print_status(
            f"{on_mesh[0]} needs meshnode and a mesh; after meshnode.connect(), load the state with: "
            f"program.load({_quoted(loadable)})"
        )
    else:
        print_status(f"load it in DSPy with: program.load({_quoted(loadable)})")
        if MODEL in state:
            print_status(
                f"the program then calls {min(models)} with your own API key; to call it through the mesh, use "
                f"meshnode.connect() and: {with_meshnode}"
            )
    for name, value in state.get("variables", {}).items():
        text = value if isinstance(value, str) else json.dumps(value)
        print_status(f"a DSPy program holds no variables; also run: meshnode vars set {name} {shlex.quote(text)}")


def _quoted(path: Path) -> str:
    return json.dumps(str(path), ensure_ascii=False)
