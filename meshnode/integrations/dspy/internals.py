"""The one file that reaches what DSPy and LiteLLM keep to themselves; all others here use what these publish.

A release may rename any of it without a word. So each feature that needs such names asks for them when it begins:

    [load] = internals.use(internals.SHARED_CACHE)

and if one is gone, only that feature ends, with an error or a warning that names both versions. Programs run on.
"""

from __future__ import annotations

import importlib
import threading
from dataclasses import dataclass
from typing import Any

import dspy
import structlog

import meshnode
from meshnode.errors import AppError

log = structlog.get_logger("meshnode.dspy")


@dataclass(frozen=True)
class Feature:
    """What ends without these names, each "module:attribute.attribute"."""

    what: str
    names: tuple[str, ...]


SHARED_CACHE = Feature(
    "the shared cache of answers",
    (
        "dspy.clients.call_result:CallResult.load",
        "dspy.clients.call_result:CACHE_FORMAT",
        "dspy.clients._litellm:get_litellm",
    ),
)
USAGE = Feature("the usage of tokens that a program's caller is told", ("dspy.utils.usage_tracker:UsageTracker",))
AHEAD = Feature(
    "trying several examples at once in mesh.BootstrapFewShot",
    ("dspy:BootstrapFewShot._bootstrap", "dspy:BootstrapFewShot._bootstrap_one_example"),
)
ONE_EXAMPLE = Feature(
    "mesh.DemoConsensus",
    (
        "dspy:BootstrapFewShot._prepare_student_and_teacher",
        "dspy:BootstrapFewShot._prepare_predictor_mappings",
        "dspy:BootstrapFewShot._bootstrap_one_example",
    ),
)
FEATURES = (SHARED_CACHE, USAGE, AHEAD, ONE_EXAMPLE)


class Missing(AppError):
    """The installed DSPy has no longer what a feature needs; everything else works."""


def use(feature: Feature) -> list[Any]:
    """What stands under the feature's names, in their order. Raises Missing."""
    return [_find(feature, name) for name in feature.names]


def works(feature: Feature) -> bool:
    """Whether all of its names are there; if not, says so once, as a warning."""
    try:
        use(feature)
    except Missing as error:
        with _lock:
            new = feature not in _said
            _said.add(feature)
        if new:
            log.warning(str(error))
        return False
    return True


def _find(feature: Feature, name: str) -> Any:
    module, _, path = name.partition(":")
    try:
        found: Any = importlib.import_module(module)
        for part in path.split("."):
            found = getattr(found, part)
    except (ImportError, AttributeError):
        raise Missing(
            f"{feature.what} needs {name.replace(':', '.')}, which DSPy {dspy.__version__} has not; "
            f"meshnode {meshnode.__version__} was made with DSPy 3.4 and 3.5: install one of these, or a newer meshnode"
        ) from None
    return found


_lock = threading.Lock()
_said: set[Feature] = set()


class _NoUsage:
    """In the place of DSPy's own record of usage, for want of it: always empty."""

    def __init__(self) -> None:
        self.usage_data: dict[str, list[dict[str, Any]]] = {}

    def add_usage(self, lm: str, usage_entry: dict[str, Any]) -> None:
        pass


#: DSPy's class that keeps the usage of a run's calls.
UsageTracker: Any = use(USAGE)[0] if works(USAGE) else _NoUsage


def mark_compiled(program: Any) -> None:
    """So that DSPy's optimizers leave its demos alone when it is a part, or the teacher, of another."""
    program._compiled = True
