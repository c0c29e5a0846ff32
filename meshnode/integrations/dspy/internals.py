"""The only module of this package that accesses private attributes of DSPy; `dspy_patches.table` lists its names."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from meshnode.integrations.dspy_patches import hooks, table


class _NoUsage:
    """A no-op fallback for DSPy's usage tracker."""

    def __init__(self) -> None:
        self.usage_data: dict[str, list[dict[str, Any]]] = {}

    def add_usage(self, lm: str, usage_entry: dict[str, Any]) -> None:
        pass


#: DSPy's class that keeps the usage of a run's calls.
UsageTracker: Any = hooks.value_or(table.USAGE, _NoUsage)


def registered_callbacks() -> tuple[Any, ...]:
    """Return the process-wide callbacks of `dspy.utils.register_callback`, which DSPy 3.4 lacks."""
    return tuple(hooks.value_or(table.REGISTERED_CALLBACKS, ()))


def built_in_proposer() -> Any:
    """Return the class of GEPA's default instruction proposer, or `object` in DSPy 3.4, which has none."""
    return hooks.value_or(table.GEPA_PROPOSER, object)


class FieldTexts(NamedTuple):
    """The functions with which DSPy's adapters write a field's value and its type, and parse outputs."""

    format_value: Callable[..., Any]
    describe_type: Callable[..., str]
    parse_value: Callable[..., Any]
    add_defaults: Callable[..., dict[str, Any]]


def field_texts() -> FieldTexts:
    """Return those functions. Raises Missing."""
    return FieldTexts(*hooks.use(table.FIELD_TEXTS))


def lm_caches(lm: Any) -> frozenset[str]:
    """Return the attributes in which DSPy caches a model's route, capabilities and connections."""
    is_dspys = type(lm).__module__.startswith("dspy.")
    return frozenset(name for name in vars(lm) if is_dspys and name.startswith("_") and not name.endswith("_spec"))


def mark_compiled(program: Any) -> None:
    """Mark a program as compiled, so that optimizers keep its demos when it is a submodule or teacher."""
    program._compiled = True


def is_compiled(program: Any) -> bool:
    """Return whether a program has that mark."""
    return bool(getattr(program, "_compiled", False))
