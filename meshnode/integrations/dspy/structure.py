"""A program's structure: its named predictors, its digest, and the types its values may have.

Caller and node both build the program with the app's builder. Differences are sent as state, but the structure must
match, which `digest` verifies.
"""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import re
import sys
from collections.abc import Iterable, Iterator
from typing import Any

import dspy

from meshnode.core.user_types import allow_types_from
from meshnode.integrations.dspy.codec import TOOL, known_classes

_MODULE_PATH = re.compile(r"\b(?:\w+\.)+(?=\w)")


#: Unbounded lists that hold no modules. DSPy's own traversal visits every item.
_SKIPPED = frozenset({"history", "callbacks", "demos", "traces", "train"})


def named_modules(module: Any) -> dict[str, Any]:
    """Return the program ("self") and its submodules by name, in a deterministic order.

    Like `BaseModule.named_parameters`, this visits attributes and one level of lists and dicts, but it also enters
    compiled submodules.
    """
    found = {"self": module}
    seen = {id(module)}

    def visit(prefix: str, parent: Any) -> None:
        for name, value in _parts(parent):
            if isinstance(value, dspy.Module) and id(value) not in seen:
                seen.add(id(value))
                found[prefix + name] = value
                visit(f"{prefix}{name}.", value)

    visit("", module)
    return found


def _parts(module: Any) -> Iterator[tuple[str, Any]]:
    for name, value in module.__dict__.items():
        if name in _SKIPPED:
            continue
        if isinstance(value, list | tuple):
            yield from ((f"{name}[{index}]", part) for index, part in enumerate(value))
        elif isinstance(value, dict):
            yield from ((f"{name}['{key}']", part) for key, part in value.items())
        else:
            yield name, value


def named_predictors(module: Any) -> dict[str, Any]:
    """Every predictor by the name DSPy gives it."""
    return {name: part for name, part in named_modules(module).items() if isinstance(part, dspy.Predict)}


def unlisted_warnings(module: Any, listed: Iterable[Any], trace: Iterable[Any]) -> list[str]:
    """Return a warning for each predictor in a run's trace that cannot get demos.

    listed: the module's `named_predictors` before the run, which may add some.
    """
    known = {id(one): one for one in listed}
    others = {id(one): one for one, _, _ in trace if id(one) not in known and isinstance(one, dspy.Predict)}
    if not others:
        return []
    namespace = getattr(sys.modules.get(type(module).__module__), "__dict__", {})
    shared = [(name, one) for name, one in list(namespace.items()) if isinstance(one, dspy.Module)]
    paths = dict(_predictor_paths([*_attributes(module, ""), *shared], {id(module)}))
    paths |= dict.fromkeys(known.values(), "")
    # A copy keeps the `stage` and the demos of its original. `dspy.BestOfN` and `dspy.Refine` call copies.
    by_stage = {one.stage: path for one, path in paths.items()}
    names = [
        paths.get(one, by_stage.get(one.stage, repr(one.signature.signature)))
        for one in others.values()
        if not one.signature.__module__.startswith("dspy.predict")  # the feedback step of `dspy.Refine`
    ]
    return [
        f"the predictor {name} runs without the state's demos, because DSPy's `named_predictors` does not list it; "
        "create it in `__init__`, as an attribute or directly in a list or dict that is one"
        for name in dict.fromkeys(filter(None, names))
    ]


def _predictor_paths(parts: Iterable[tuple[str, Any]], seen: set[int]) -> Iterator[tuple[Any, str]]:
    """Yield the predictors at any depth, each with its path, or with "" if it is part of a compiled module."""
    for path, value in parts:
        if not isinstance(value, dspy.Module | dict | list | tuple) or id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, dspy.Predict):
            found: Iterable[tuple[Any, str]] = [(value, path)]
        elif isinstance(value, dspy.Module):
            found = _predictor_paths(_attributes(value, f"{path}."), seen)
        else:
            items = value.items() if isinstance(value, dict) else enumerate(value)
            found = _predictor_paths(((f"{path}[{key!r}]", one) for key, one in items), seen)
        yield from ((one, "" if getattr(value, "_compiled", False) else name) for one, name in found)


def _attributes(module: Any, prefix: str) -> list[tuple[str, Any]]:
    return [(prefix + name, value) for name, value in vars(module).items() if name not in _SKIPPED]


def submodules(module: Any) -> list[Any]:
    """Return all modules of a program, starting with the program itself."""
    return list(named_modules(module).values())


def held_models(module: Any) -> list[Any]:
    """Return the language models that a program's modules hold as attributes, including those of its predictors."""
    return [value for part in submodules(module) for _, value in _parts(part) if isinstance(value, dspy.BaseLM)]


def plain_attributes(module: Any) -> dict[str, Any]:
    """Return the scalar attributes of a program's modules, which are not part of its state."""
    return {
        f"{name}.{attribute}": value
        for name, part in named_modules(module).items()
        if not isinstance(part, dspy.Predict)
        for attribute, value in part.__dict__.items()
        if not attribute.startswith("_") and isinstance(value, str | int | float | bool)
    }


def digest(module: Any) -> str:
    """Hash a program's structure: predictor names, fields and field types."""
    lines = []
    for name, predictor in named_predictors(module).items():
        signature = predictor.signature
        for kind, fields in (("in", signature.input_fields), ("out", signature.output_fields)):
            for field, info in fields.items():
                lines.append(f"{name} {kind} {field} {_MODULE_PATH.sub('', str(info.annotation))}")
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()[:16]


def classes_of(module: Any) -> dict[str, Any]:
    """Return the types allowed in this program's inputs and outputs, plus its tools.

    Also registers the Python modules that define its classes for later type lookups.
    """
    for part in submodules(module):
        if not type(part).__module__.startswith("dspy."):
            allow_types_from(type(part).__module__)
    annotations: list[Any] = []
    for predictor in named_predictors(module).values():
        annotations += [info.annotation for info in predictor.signature.fields.values()]
    with contextlib.suppress(AttributeError, NameError, TypeError):  # unresolvable annotations
        annotations += inspect.get_annotations(type(module).forward, eval_str=True).values()
    return {**known_classes(annotations), **tools_of(module)}


def tools_of(module: Any) -> dict[str, Any]:
    """Return a program's tools by name. The first wins if names collide."""
    found: dict[str, Any] = {}
    for part in submodules(module):
        for _, value in _parts(part):
            if isinstance(value, dspy.Tool):
                found.setdefault(TOOL + str(value.name), value)
    return found
