"""Serializes a program's state: each predictor's demos, instructions, field descriptions and prompt format.

The format is the JSON of DSPy's `dump_state`, with typed values tagged by the codec:

    {"predict": {"demos": [{"question": "…", "answer": "…"}],
                 "signature": {"instructions": "…", "fields": [{"prefix": "…", "description": "…"}]},
                 "config": {"temperature": 1.0}, "lm": {…} | null, "mesh_prompt": "compact"},
     "structure": "9f…"}

Files from `program.save("best.json")` are also accepted, ignoring their metadata. A state from the network is never
passed to DSPy's `load_state`, which would set arbitrary attributes.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

import dspy
import msgspec

from meshnode.core.run_warnings import warn
from meshnode.core.text.counts import counted
from meshnode.errors import AppError, InvalidInput
from meshnode.integrations.dspy.codec import Classes, decode, encode, fields_of
from meshnode.integrations.dspy.compact_predictor import checked_format, format_of, set_format, set_formats
from meshnode.integrations.dspy.lm_serialization import check_sampling, describe, from_saved, make
from meshnode.integrations.dspy.saved_fields import in_program_order
from meshnode.integrations.dspy.structure import digest, named_predictors
from meshnode.programs.prompt_format import COMPACT, DEFAULT, PROMPT, unwrapped

MAX_BYTES = 2 * 1024 * 1024
MAX_DEMOS = 2_000

_NON_PREDICTOR_KEYS = frozenset({"structure", "metadata", "variables"})  # not predictors; variables go to the session
_INSTRUCTIONS = "instructions"
_KEYS = frozenset({"demos", "signature", "config", "lm", "traces", "train", PROMPT})


def dump(module: Any, classes: Classes) -> bytes:
    """Serialize a program's state. Raises NotSerializable (not serializable) or InvalidInput (too large)."""
    state: dict[str, Any] = {"structure": digest(module)}
    for name, predictor in named_predictors(module).items():
        state[name] = {
            "demos": [encode(_fields(demo), classes, json=True) for demo in predictor.demos],
            "signature": predictor.signature.dump_state(),
            "config": encode(dict(predictor.config), {}, json=True),
            "lm": describe(predictor.lm),
        }
        if format_of(predictor) == COMPACT:
            state[name][PROMPT] = COMPACT
    data = json.dumps(state, separators=(",", ":")).encode()
    if len(data) > MAX_BYTES:
        raise InvalidInput(f"the program's state is {len(data)} bytes; the limit is {MAX_BYTES}")
    return data


def apply(data: bytes, module: Any, classes: Classes, models: Sequence[Any]) -> None:
    """Validate a whole state, then apply it to a program.

    Raises InvalidInput for forbidden content, or AppError if the state belongs to another program.
    """
    state = unwrapped(_read(data))
    prompt = checked_format(state.pop(PROMPT)) if PROMPT in state else None
    predictors = named_predictors(module)
    if "structure" in state and state["structure"] != digest(module):
        raise AppError(
            "the state belongs to a program with a different structure; run the same version of the app on all nodes"
        )
    is_saved = "structure" not in state  # by DSPy, perhaps for an earlier version of the program
    state = {name: value for name, value in state.items() if name not in _NON_PREDICTOR_KEYS}
    has_instructions = type(state.get(_INSTRUCTIONS)) in (str, dict) and _INSTRUCTIONS not in predictors
    instructions = state.pop(_INSTRUCTIONS) if has_instructions else None
    if list(predictors) == ["self"] and "signature" in state:
        state = {"self": state}
    if state and state.keys() != predictors.keys():
        saved = dict(module.named_parameters())  # DSPy's `save` skips compiled submodules, and adds retrievers
        others = state.keys() - predictors.keys()
        if state.keys() != saved.keys() or any(saved[name].dump_state() != state[name] for name in others):
            wrong = ", ".join(sorted(state.keys() ^ predictors.keys()))[:200]
            raise InvalidInput(f"the state's predictors do not match this program's: {wrong}")
    given = [name for name in state if name in predictors]
    changes = [
        (predictors[name], *_checked(name, state[name], predictors[name], classes, models, is_saved)) for name in given
    ]
    set_formats(module, {name: checked_format(state[name].get(PROMPT, DEFAULT)) for name in given})
    if prompt is not None:
        set_format(module, prompt)
    for predictor, demos, signature, config, lm in changes:
        predictor.demos = demos
        predictor.signature = signature
        predictor.config = config
        if lm is not None:
            predictor.lm = lm
    if is_saved:
        warn_of_compiled(module, {name: state[name] for name in given})
    if instructions is not None:  # last, because they override those of a saved signature
        _instruct(predictors, instructions)


def warn_of_compiled(module: Any, parts: Mapping[str, Any]) -> None:
    """Warn if a saved state, by predictor, may have lost the model of a compiled submodule, or has a part for one."""
    free = {id(predictor) for predictor in module.predictors()}
    compiled = {name: one for name, one in named_predictors(module).items() if id(one) not in free}
    if included := [name for name in compiled if name in parts]:
        warn(
            f"the state has a part for the compiled {', '.join(included)}, which nodes apply but `load` skips; "
            "save the state from a program with the same compiled submodules"
        )
    models = {(part.get("lm") or {}).get("model") for part in parts.values()}
    if included or len(models) != 1 or None in models:  # `Optimize` gives all predictors one model
        return
    [model] = models
    if missed := [name for name, one in compiled.items() if getattr(one.lm, "model", None) != model]:
        warn(
            f"the state's model {model} does not apply to the compiled {', '.join(missed)}, which DSPy's `save` omits; "
            "if it was chosen for the whole program, call `set_lm` on that submodule"
        )


def instructions_of(module: Any) -> str | dict[str, str]:
    """Return a program's instructions in the form of a state's top-level key, without those of compiled submodules."""
    predictors, free = named_predictors(module), {id(predictor) for predictor in module.predictors()}
    found = {name: one.signature.instructions for name, one in predictors.items() if id(one) in free}
    return next(iter(found.values())) if len(found) == len(predictors) == 1 else found


def _instruct(predictors: Mapping[str, Any], instructions: str | dict[str, Any]) -> None:
    """Apply the top-level instructions that `optimize` produces: a string, or strings by predictor name."""
    known = ", ".join(predictors) or "none"
    if isinstance(instructions, str):
        if len(predictors) != 1:
            raise InvalidInput(f"top-level instructions need a program with one predictor; this one has {known}")
        instructions = dict.fromkeys(predictors, instructions)
    if not all(name in predictors and type(text) is str for name, text in instructions.items()):
        raise InvalidInput(f"instructions must map the names of predictors to strings; this program has {known}")
    for name, text in instructions.items():
        predictors[name].signature = predictors[name].signature.with_instructions(text)


def _read(data: bytes) -> dict[str, Any]:
    if len(data) > MAX_BYTES:
        raise InvalidInput(f"the state is {len(data)} bytes; the limit is {MAX_BYTES}")
    try:
        state = msgspec.json.decode(data)  # deep nesting raises RecursionError; the codec has its own limit
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidInput(f"the state is not JSON ({error})") from None
    if type(state) is not dict:
        raise InvalidInput(f"the state is a {type(state).__name__}, not an object")
    return state


def _checked(
    name: str, given: Any, predictor: Any, classes: Classes, models: Sequence[Any], is_saved: bool
) -> tuple[list[Any], Any, dict[str, Any], Any]:
    given = _object(given, name)
    if refused := sorted(given.keys() - _KEYS):
        raise InvalidInput(f"{name}: a state may contain only demos and a signature, not {', '.join(refused)[:200]}")
    if given.get("traces") or given.get("train"):
        raise InvalidInput(f"{name}: traces and train sets are not allowed in a state")
    demos = given.get("demos", [])
    if type(demos) is not list or len(demos) > MAX_DEMOS:
        raise InvalidInput(f"{name}: demos must be a list of at most {MAX_DEMOS}")
    config = dict(predictor.config)
    if "config" in given:
        config = dict(_object(decode(given["config"], {}), name))
        # Values set by the builder are trusted; changed values must be on the allowlist.
        check_sampling({k: v for k, v in config.items() if predictor.config.get(k, predictor) != v})
    return (
        [_demo(name, demo, classes) for demo in demos],
        _signature(name, given.get("signature"), predictor.signature, is_saved),
        config,
        _model(given.get("lm"), predictor, models),
    )


def _demo(name: str, value: Any, classes: Classes) -> Any:
    fields = decode(_object(value, f"{name}: a demo"), classes)
    if type(fields) is not dict or not all(type(key) is str for key in fields):
        raise InvalidInput(f"{name}: a demo must be an object keyed by name")
    return dspy.Example(fields)


def _signature(name: str, given: Any, signature: Any, is_saved: bool) -> Any:
    given = _object(given, f"{name}: its signature")
    texts = given.get("fields")
    if given.keys() != {"instructions", "fields"} or type(given["instructions"]) is not str or type(texts) is not list:
        raise InvalidInput(f"{name}: a signature must have instructions (a string) and fields (a list)")
    if len(texts) != len(signature.fields):
        raise InvalidInput(
            f"{name}: its signature has {counted(len(signature.fields), 'field')}, the state {len(texts)}"
        )
    for text in texts:
        if type(text) is not dict or text.keys() != {"prefix", "description"}:
            raise InvalidInput(f"{name}: a field must consist of a prefix and a description")
        if not all(type(part) is str for part in text.values()):
            raise InvalidInput(f"{name}: a field's prefix and description must be strings")
    if is_saved:
        given = in_program_order(name, given, signature)
    if given == signature.dump_state():
        return signature  # keep the class: some callers compare by identity
    return signature.load_state(given)


def _model(given: Any, predictor: Any, models: Sequence[Any]) -> Any:
    if given is None:
        return None
    known = [*filter(None, [predictor.lm]), *models]
    return from_saved(given, known) if "model_type" in _object(given, "lm") else make(given, known)


def _object(value: Any, what: str) -> Mapping[str, Any]:
    if type(value) is not dict:
        raise InvalidInput(f"{what} is a {type(value).__name__}, not an object")
    return value


def _fields(demo: Any) -> dict[str, Any]:
    return dict(demo) if isinstance(demo, dict) else fields_of(demo)
